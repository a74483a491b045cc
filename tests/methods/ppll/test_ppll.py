"""examples/ppll.toml at a reduced size."""

import json
import shutil
from pathlib import Path

import pytest
from runs import finish, start, train, train_command, weights

SMALL = [
    "model.width=2",
    "data.name=synthetic",
    "data.samples=160",
    "data.test_samples=8",
    "train.batch=4",
    "train.epochs=1",
    "train.lr_schedule=constant",
    "parallel.threads=1",
]


@pytest.fixture(autouse=True)
def example(in_empty_folder):
    shutil.copy(Path(__file__).parents[3] / "examples" / "ppll.toml", "run.toml")


def test_verify_finds_the_bits_of_serial_local_learning():
    output = finish(start("verify", *train_command(*SMALL, "--steps", "4")[1:]))
    assert "schedule ppll and policy stash give each forward and backward; bit for bit" in output
    assert "equal: 4 steps" in output


def test_two_processes_resume_to_the_bits_of_one_worker():
    train("--run-dir", "serial", *SMALL, "parallel.workers=1")
    train("--run-dir", "run", "--processes", "2", *SMALL, "train.max_steps=3")
    train("--resume", "run", *SMALL, "train.local.queue_depth=1")
    stages = json.loads(Path("run/plan.json").read_text())["stages"]
    assert [stage["layers"][-1] for stage in stages] == ["local_head1", "fc"]
    assert weights("run") == weights("serial")
    assert "ppll" in Path("run/report.html").read_text()


def test_four_threads_give_the_bits_of_one_worker():
    """The two middle stages both receive features and have a head."""
    four = [*SMALL, 'train.local.after=["relu1", "relu3", "relu5"]', "train.max_steps=6"]
    train("--run-dir", "serial", *four, "parallel.workers=1")
    train("--run-dir", "run", *four, "parallel.workers=4")
    assert len(json.loads(Path("run/plan.json").read_text())["stages"]) == 4
    assert weights("run") == weights("serial")
