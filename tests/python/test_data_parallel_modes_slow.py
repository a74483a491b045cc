"""The equalities and byte counts behind the FireCaffe and Ovi rows of bench/papers."""

import os
import sys
from pathlib import Path

import pytest

sys.path.insert(0, str(Path(__file__).parents[2] / "bench"))

from experiments import ovi
from experiments.harness import Context, Training
from runner.program import Millrace

PROGRAM = os.environ.get("MILLRACE", str(Path(sys.executable).with_name("millrace")))


@pytest.fixture
def context(tmp_path):
    return Context(Millrace(PROGRAM, tmp_path / "millrace", 120), tmp_path, short=True)


def replicated(replicas, width, **train):
    return {
        "model": {"name": "mlp", "depth": 4, "width": width},
        "data": {"name": "synthetic", "samples": 400, "test_samples": 8},
        "parallel": {"workers": replicas, "stages": 1, "replicas": replicas, "microbatches": 1, "threads": 1},
        "train": {"batch": 8, "lr": 0.01, "momentum": 0.9, "epochs": 1, **train},
    }


def memory(run, key):
    return max(rank[key] for rank in run.read("plan.json")["memory"])


@pytest.mark.parametrize("replicas", [2, 4])
def test_the_synchronous_modes_train_alike(context, replicas):
    tables = replicated(replicas, width=16, dtype="float64")
    ddp, fsdp, server = (context.train(tables, ovi.MODES[m]) for m in ["DDP", "FSDP", "synchronous server"])
    losses = [event["loss"] for event in ddp.events("step")]
    assert len(losses) == 50
    for other in [fsdp, server]:
        assert [event["loss"] for event in other.events("step")] == pytest.approx(losses, rel=1e-9)
    # Each replica pushes the model and a short header once per step.
    pushed = server.bytes_in("STEP") / len(losses)
    assert pushed == pytest.approx(replicas * memory(ddp, "gradient_bytes"), rel=1e-3)


@pytest.mark.parametrize("replicas", [2, 4])
def test_fsdp_trades_traffic_for_memory(context, replicas):
    """Layers of more than 1 MiB are units of their own."""
    tables = replicated(replicas, width=520, max_steps=2)
    tables["model"]["depth"] = 12
    ddp, fsdp = (context.train(tables, ovi.MODES[mode]) for mode in ["DDP", "FSDP"])
    assert fsdp.bytes_in("") == 1.5 * ddp.bytes_in("") > 0
    model_bytes, largest_unit_bytes = memory(ddp, "gradient_bytes"), (28 * 28 + 1) * 520 * 4
    assert memory(ddp, "weight_bytes") == model_bytes / replicas  # replicas in one process share them
    assert memory(fsdp, "optimizer_bytes") == model_bytes / replicas
    expected = model_bytes / replicas + largest_unit_bytes
    assert memory(fsdp, "weight_bytes") == pytest.approx(expected, rel=1e-3)  # tensors are padded


def test_four_times_the_batch_sends_a_quarter_per_epoch(context):
    small, large = (context.train(replicated(2, width=16, batch=batch)) for batch in [20, 80])
    assert small.bytes_in("REDUCE") == 4 * large.bytes_in("REDUCE") > 0


def test_staleness_counts_the_updates_between_a_pull_and_the_next_push():
    def rank(*starts):
        return {"events": [{"action": "0STEP0@1", "start_s": s, "end_s": s + 0.1} for s in starts]}

    run = Training(Path(), "")
    run.__dict__["trace"] = {"ranks": [rank(1, 2, 3, 4), rank(1.5, 3.5)]}
    assert ovi.staleness(run) == {0: 1, 1: 2, 2: 1}
