"""examples/dflop.toml at a reduced size, on random images."""

import json
import shutil
from pathlib import Path

import numpy as np
import pytest
from checkpoint_files import load_tensors
from runs import FULL, events, finish, latest, start, train, weights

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
# Unequal replicas leave the planner no shared layout.
SEPARATE = [*SMALL, "parallel.workers=4", "parallel.replicas=[2,1]", "parallel.split=none"]


def assert_equal_weights(run: str, reference: str) -> None:
    # Only the order of float64 sums differs, and Adam magnifies that by at most lr / epsilon = 1e5.
    found = load_tensors(latest(run))
    for name, tensor in load_tensors(latest(reference)).items():
        np.testing.assert_allclose(found[name], tensor, rtol=0, atol=1e-8, err_msg=name)


def test_the_example_verifies_resumes_and_trains_as_without_balancing():
    shutil.copy(EXAMPLE, "run.toml")
    finish(start("verify", "run.toml", *(f"--set={setting}" for setting in SEPARATE)))

    train(*SEPARATE, "--processes", "2", "--run-dir", "whole")
    encoder, language = (
        stage["layers"] for stage in json.loads(Path("whole/plan.json").read_text())["stages"]
    )
    assert (encoder[-1], language[0]) == ("encoder.connector", "lm.embedding")
    assert 0 <= events("whole", "done")[-1]["accuracy"] <= 1
    assert Path("whole/report.html").exists()

    train(*SEPARATE, "train.max_steps=2", "--run-dir", "resumed")
    train(*SEPARATE, "--resume", "resumed")
    assert weights("resumed") == weights("whole")

    train(*SEPARATE, "parallel.assignment=in-order", "--run-dir", "plain")
    assert_equal_weights("whole", "plain")


@pytest.mark.parametrize("degrees", [(1, 2), (2, 1)] if FULL else [(1, 2)])
def test_different_tensor_degrees_train_as_one_worker(degrees: tuple[int, int]) -> None:
    shutil.copy(EXAMPLE, "run.toml")
    common = [*SMALL, "train.clip_norm=0.5"]
    train(*common, "parallel.workers=1", "--run-dir", "one")
    layers = json.loads(Path("one/plan.json").read_text())["stages"][0]["layers"]
    cut = layers.index("lm.embedding")
    stages = [
        {"layers": layers[:cut], "ranks": [2, 3], "split_parts": degrees[0]},
        {"layers": layers[cut:], "ranks": [0, 1], "split_parts": degrees[1]},
    ]
    Path("mixed.json").write_text(json.dumps({"stages": stages, "split_parts": 2}))
    mixed = [*common, "parallel.workers=4", "parallel.plan=mixed.json", "parallel.split=tensor"]
    train(*mixed, "train.max_steps=2", "--processes", "2", "--run-dir", "mixed")
    train(*mixed, "--resume", "mixed")
    assert_equal_weights("mixed", "one")
    assert events("mixed", "done")[-1]["accuracy"] == events("one", "done")[-1]["accuracy"]
    if FULL:
        finish(start("verify", "run.toml", *(f"--set={setting}" for setting in mixed)))
