"""The run folders of earlier releases evaluate and resume with the losses that those releases got."""

import json
import os
import shutil
import subprocess
from pathlib import Path

import pytest

TOLERANCE = 1e-4  # relative: another libtorch or kernel may round differently
RUNS = [
    pytest.param(path.parent, name, losses, id=f"{path.parent.name}-{name}")
    for path in sorted(Path(__file__).parent.glob("*/losses.json"))
    for name, losses in json.loads(path.read_text()).items()
]


@pytest.mark.parametrize(("release", "name", "losses"), RUNS)
def test_stored_runs_evaluate_and_resume(release, name, losses, tmp_path, tmp_path_factory):
    def run(*words):
        done = subprocess.run(
            [os.environ["MILLRACE"], *words, "--json"],
            cwd=tmp_path,
            env={**os.environ, "MILLRACE_CACHE": str(tmp_path_factory.getbasetemp() / "cache")},
            capture_output=True,
            text=True,
            timeout=300,
        )
        assert done.returncode == 0, done.stderr
        return done.stdout

    shutil.copytree(release, tmp_path, dirs_exist_ok=True)
    stored = json.loads(run("eval", name))["loss"]
    lines = run("train", f"{name}/config.toml", "--resume", name, "--set", "train.epochs=2").splitlines()
    resumed = [event["loss"] for event in map(json.loads, lines) if event["event"] == "eval"][-1]
    assert [stored, resumed] == pytest.approx(losses, rel=TOLERANCE)
