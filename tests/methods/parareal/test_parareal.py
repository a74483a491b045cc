"""examples/parareal.toml at a small size, with four branches on four ranks."""

import json
import shutil
from pathlib import Path

import pytest
from runs import events, finish, start, train, weights

SMALL = [
    "model.blocks=4",
    "model.branches=4",
    "model.width=2",
    "data.name=synthetic",
    "data.samples=16",
    "data.test_samples=8",
    "data.height=8",
    "data.width=8",
    "parallel.workers=4",
    "train.batch=8",
    "train.lr_schedule=constant",
]


@pytest.fixture(autouse=True)
def example(in_empty_folder):
    shutil.copy(Path(__file__).parents[3] / "examples" / "parareal.toml", "run.toml")


def test_it_passes_verify():
    finish(start("verify", "run.toml", *(f"--set={setting}" for setting in SMALL)))


def test_it_trains_in_processes_and_resumes():
    layout = ["--processes", "2", *SMALL]
    train("--run-dir", "whole", "train.epochs=2", *layout)
    stages = json.loads(Path("whole/plan.json").read_text())["stages"]
    assert [stage["ranks"] for stage in stages] == [[0], [1], [2], [3], [1], [2], [3]]
    assert events("whole", "eval")[-1]["samples"] == 8
    assert Path("whole/report.html").stat().st_size > 0

    # N - 1 interface tensors in each pass.
    trace = json.loads(Path("whole/trace.json").read_text())
    actions = [event for rank in trace["ranks"] for event in rank["events"]]
    interface_bytes = 8 * 2 * 4 * 4 * 4
    for kind in ("SEND_F", "SEND_B"):
        sent = [event["bytes"] for event in actions if kind in event["action"]]
        assert sent == [interface_bytes] * 3 * trace["num_steps"]

    train("--run-dir", "parts", "train.epochs=1", *layout)
    train("--run-dir", "parts", "--resume", "auto", "train.epochs=2", *layout)
    assert weights("parts") == weights("whole")
