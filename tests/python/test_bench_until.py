"""How bench/time_to_accuracy.py tunes DDP and publishes. test_bench_until_slow.py trains."""

import math
import shutil
import sys
from pathlib import Path

ROOT = Path(__file__).parents[2]
sys.path.insert(0, str(ROOT / "bench"))

from until.baseline import DDP, Baseline  # noqa: E402
from until.published import gains, publish, read_results  # noqa: E402
from until.studies import PIPEDREAM  # noqa: E402


def test_ddp_gets_its_best_rate_and_repeats_no_run(tmp_path):
    asked = []

    class Job:
        def ask(self, message):
            (_, _, lr), _, (seed, limit) = message
            asked.append((lr, seed, limit))
            needed = {1: 30, 2: 20, 3: 40}[lr]
            point = {"step": min(needed, limit), "accuracy": float(needed <= limit)}
            return [{"diverged": False, "points": [point]}]

    for _ in range(2):
        baseline = Baseline(PIPEDREAM, 100, tmp_path / "data")
        baseline._job = Job()
        assert [run["lr"] for run in baseline.candidate([1, 2, 3])["runs"]] == [2, 2, 2]
    assert asked == [(1, 1, math.inf), (2, 1, 30), (3, 1, 20), (2, 2, math.inf), (2, 3, math.inf)]


def test_publishing_shows_a_missed_target(tmp_path):
    def candidate(name, seconds, speedup):
        runs = [{"lr": 0.1, "reached_s": each, "points": [{"step": 5}]} for each in seconds]
        return {"name": name, "median_s": seconds[1], "speedup": speedup, "runs": runs}

    for folder in ("bench/until", "docs/images", "pipedream-100mbit"):
        (tmp_path / folder).mkdir(parents=True)
    for page in ("README.md", "docs/choosing.md"):
        shutil.copyfile(ROOT / page, tmp_path / page)
    (tmp_path / "pipedream-100mbit/curves.svg").write_text("<svg/>")
    both = [candidate(DDP, [6, 8, 9], 1), candidate("PipeDream", [1, 2, None], 4)]
    publish("pipedream", [{"mbit": 100, "candidates": both}], tmp_path, root=tmp_path)
    assert "| PipeDream | 0.1 | 2.0 s (1.0 to never), 4.00x |" in (tmp_path / "docs/choosing.md").read_text()
    assert "PipeDream takes 2.0 s and PyTorch DDP takes 8.0 s" in (tmp_path / "README.md").read_text()
    assert gains(read_results(tmp_path)["pipedream"]["links"][0], "PipeDream", DDP) == [6, 4, 0]
