"""Planner auto chooses no stale weights, but a run that began with them keeps them."""

import json
from pathlib import Path

from runs import TINY, latest, train

AUTO = ["parallel.workers=2", "parallel.stages=2", "parallel.plan=auto"]


def schedule_of(folder):
    return json.loads(Path(folder, "plan.json").read_text())["schedule"]


def test_a_run_of_an_earlier_release_keeps_the_schedule_that_auto_chose(work_folder):
    Path("run.toml").write_text(TINY)
    train("--run-dir", "earlier", *AUTO, "parallel.schedule=pipedream")
    file = latest("earlier") / "manifest.json"
    manifest = json.loads(file.read_text())
    del manifest["identity"]["values"]["parallel.schedule"]
    file.write_text(json.dumps(manifest))
    train("--run-dir", "resumed", "--resume", "earlier", *AUTO, "train.epochs=2")
    assert schedule_of("resumed") == "pipedream"
