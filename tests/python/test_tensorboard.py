"""TensorBoard reads a run's event files and finds the values of metrics.jsonl."""

import json
import os
import subprocess
from pathlib import Path

import pytest
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

CONFIG = """
[model]
name = "mlp"
depth = 2
width = 8
[data]
name = "synthetic"
samples = 80
test_samples = 20
height = 4
width = 4
[train]
epochs = 3
batch = 20
clip_norm = 1.0
lr_schedule = "cosine"
"""

TAGS = {
    "train/loss": ("step", "loss"),
    "train/learning_rate": ("step", "lr"),
    "train/samples_per_s": ("step", "samples_per_s"),
    "train/gradient_norm": ("step", "gradient_norm"),
    "test/loss": ("eval", "loss"),
    "test/accuracy": ("eval", "accuracy"),
}


@pytest.fixture(autouse=True)
def in_temporary_folder(tmp_path, tmp_path_factory, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("MILLRACE_CACHE", str(tmp_path_factory.getbasetemp() / "cache"))
    Path("run.toml").write_text(CONFIG)


def train(*arguments):
    subprocess.run([os.environ["MILLRACE"], "train", "run.toml", *arguments], check=True, timeout=120)


def assert_events_equal_metrics(steps):
    accumulator = EventAccumulator("run").Reload()
    metrics = [json.loads(line) for line in Path("run/metrics.jsonl").read_text().splitlines()]
    assert set(accumulator.Tags()["scalars"]) == set(TAGS)
    assert [scalar.step for scalar in accumulator.Scalars("train/loss")] == list(range(1, steps + 1))
    for tag, (event, key) in TAGS.items():
        lines = [line for line in metrics if line["event"] == event]
        scalars = accumulator.Scalars(tag)
        assert [scalar.step for scalar in scalars] == [line["step"] for line in lines], tag
        # Event files hold float32.
        assert [scalar.value for scalar in scalars] == pytest.approx([line[key] for line in lines], rel=1e-6)


def test_scalars_equal_metrics():
    train("--run-dir", "run")
    assert_events_equal_metrics(steps=12)


def test_resuming_discards_the_steps_after_the_checkpoint():
    train("--run-dir", "run")
    Path("run/checkpoints/latest").write_text("step-00000004\n")
    train("--resume", "run", "--set", "train.epochs=2")
    assert_events_equal_metrics(steps=8)
