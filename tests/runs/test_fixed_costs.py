"""MILLRACE_TEST_FIXED_COSTS, which all other tests of plans rely on."""

import json
from pathlib import Path

from runs import train


def test_fixed_costs_repeat_and_never_reach_a_run_that_measures(monkeypatch, tmp_path):
    def profile(folder, cache):
        monkeypatch.setenv("MILLRACE_CACHE", str(tmp_path / cache))
        train("--run-dir", folder, "train.max_steps=1")
        return json.loads(Path(folder, "profile.json").read_text())

    fixed = profile("first", "shared")
    assert fixed["machine"].startswith("fixed costs") and fixed["layers"][-1]["forward_s"] > 0
    assert profile("second", "other") == fixed
    monkeypatch.delenv("MILLRACE_TEST_FIXED_COSTS")
    measured = profile("measured", "shared")
    assert "fixed" not in measured["machine"] and measured["layers"] != fixed["layers"]
