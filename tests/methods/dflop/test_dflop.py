"""examples/dflop.toml at a reduced size, on random images."""

import json
import shutil
from pathlib import Path

import numpy as np
from checkpoint_files import load_tensors
from runs import events, finish, latest, start, train, weights

EXAMPLE = Path(__file__).parents[3] / "examples" / "dflop.toml"
SMALL = [
    "model.layers=1",
    "model.width=16",
    "model.encoder_layers=1",
    "model.encoder_width=16",
    "data.images=synthetic",
    "data.samples=48",
    "data.test_samples=8",
    "data.max_images=6",
    "data.max_words=24",
    "parallel.microbatches=3",
    "parallel.threads=1",
    "train.batch=12",
    "train.epochs=1",
    "train.dtype=float64",
    "train.lr_schedule=constant",
    "train.warmup_steps=0",
]


def test_the_example_verifies_resumes_and_trains_as_without_balancing():
    shutil.copy(EXAMPLE, "run.toml")
    finish(start("verify", "run.toml", *(f"--set={setting}" for setting in SMALL)))

    train(*SMALL, "--processes", "2", "--run-dir", "whole")
    encoder, language = (
        stage["layers"] for stage in json.loads(Path("whole/plan.json").read_text())["stages"]
    )
    assert (encoder[-1], language[0]) == ("encoder.connector", "lm.embedding")
    assert 0 <= events("whole", "done")[-1]["accuracy"] <= 1
    assert Path("whole/report.html").exists()

    train(*SMALL, "train.max_steps=2", "--run-dir", "resumed")
    train(*SMALL, "--resume", "resumed")
    assert weights("resumed") == weights("whole")

    # Only the order of float64 sums differs, and Adam magnifies that by at most lr / epsilon = 1e5.
    train(*SMALL, "parallel.assignment=in-order", "--run-dir", "plain")
    balanced, plain = (load_tensors(latest(run)) for run in ("whole", "plain"))
    for name, tensor in plain.items():
        np.testing.assert_allclose(balanced[name], tensor, rtol=0, atol=1e-8, err_msg=name)
