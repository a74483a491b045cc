"""`millrace train` with the out-of-core matrix product."""

from pathlib import Path

import pytest
from runs import TINY, TWO_STAGES, events, train, weights

# No size is a multiple of the tile, and a device holds 16 tiles of a weight's 36.
MLP = ["model.width=44", "train.batch=12", "train.epochs=8", "train.eval_every_epochs=0", *TWO_STAGES]
TILES = ["train.out_of_core.tile=8", "train.out_of_core.memory_bytes=4096"]


@pytest.fixture(autouse=True)
def tiny_run(in_empty_folder):
    Path("run.toml").write_text(TINY)


def losses(run):
    return [event["loss"] for event in events(run, "step")]


def test_an_mlp_follows_the_ordinary_loss_with_equal_bits_on_any_devices():
    train("--run-dir", "ordinary", *MLP)
    train("--run-dir", "unequal", *MLP, *TILES, "train.out_of_core.speeds=[1, 0.5, 1]")
    assert len(losses("unequal")) == 24
    assert losses("unequal") == pytest.approx(losses("ordinary"), rel=1e-4)
    assert weights("unequal") != weights("ordinary")  # the tiles round differently

    one_device = ["train.out_of_core.speeds=[1]", "train.out_of_core.cache=none"]
    train("--run-dir", "one", *MLP, *TILES, *one_device)
    assert weights("one") == weights("unequal")


def test_an_arena_that_is_too_small_is_an_error():
    assert "raise memory_bytes or lower tile" in train("train.out_of_core.memory_bytes=4096", status=2)
