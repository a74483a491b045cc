"""The order of the data across resumes, seeds, and columns that are not tensors."""

import contextlib
import gc
import os
import random
from pathlib import Path

import numpy
import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.utils.data import DataLoader, IterableDataset, TensorDataset
from trainer_scripts import (
    Stop,
    callback,
    stop_at,
    trainer_of,
)
from training import assert_same_weights, assert_steps_match, flat, mlp, points, sgd, train_eagerly

import millrace
from millrace._training.serialization import decode, encode

DATA = TensorDataset(*points(24))


class Shuffled:
    """A sampler that shuffles one list again in every epoch."""

    def __init__(self, generator):
        self.generator, self.order = generator, list(range(len(DATA)))

    def __iter__(self):
        self.generator.shuffle(self.order)
        return iter(self.order)


class CountsEpochs(IterableDataset):
    def __init__(self):
        self.epochs = 0

    def __iter__(self):
        self.epochs += 1
        return (DATA[i] for i in random.Random(self.epochs).sample(range(len(DATA)), len(DATA)))


class Augmented(TensorDataset):
    def __getitem__(self, index):
        x, y = super().__getitem__(index)
        return x + torch.rand(4) + random.random() + numpy.random.rand(), y


class Stateful(IterableDataset):
    def __init__(self):
        self.next = numpy.int64(0)

    def __iter__(self):
        while self.next < len(DATA):
            self.next += 1
            yield Augmented(*DATA.tensors)[self.next - 1]
        self.next *= 0

    def state_dict(self):
        return {"next": self.next}

    def load_state_dict(self, state):
        self.next = state["next"]


SOURCES = {
    "persistent": lambda: DataLoader(DATA, 4, shuffle=True, num_workers=1, persistent_workers=True),
    "numpy": lambda: DataLoader(DATA, 4, sampler=Shuffled(numpy.random)),
    "own-generator": lambda: DataLoader(DATA, 4, sampler=Shuffled(numpy.random.default_rng(3))),
    "counter": CountsEpochs,
    "augmented": lambda: Augmented(*DATA.tensors),
    "stateful": Stateful,
}


def fit(make_data, seed=0, **options):
    model = mlp()
    torch.manual_seed(seed), random.seed(seed), numpy.random.seed(seed)
    with contextlib.suppress(Stop), trainer_of(model, **options) as trainer:
        trainer.fit(make_data(), DataLoader(DATA, 8), epochs=4, batch_size=4)
    return model


@pytest.mark.filterwarnings("error:batch .* is not the one")
@pytest.mark.parametrize("name", SOURCES)
def test_a_resumed_run_equals_the_unbroken_one(name):
    stops = [
        stop_at(2),
        callback(on_epoch=stop_at(6)),
        stop_at(9),
        callback(on_checkpoint=stop_at(18)),
        stop_at(0),
    ]
    # Keeps the loaders alive until the stopped runs are collected. A loader that the garbage collector
    # frees waits five seconds for its persistent worker.
    sources = []

    def make_data():
        sources.append(SOURCES[name]())
        return sources[-1]

    for seed, stop in enumerate(stops):
        resumed = fit(make_data, seed, run_dir="run", resume="auto", callbacks=[stop])
    assert_same_weights(resumed, fit(make_data), 0)
    gc.collect()


def test_an_order_that_cannot_be_repeated_is_reported():
    fit(lambda: DataLoader(DATA, 4), run_dir="run", callbacks=[stop_at(2)])
    with pytest.warns(match="batch 2 of this epoch is not the one"):
        fit(lambda: DataLoader(DATA, 4, sampler=range(23, -1, -1)), resume="run")


def test_calls_of_fit_read_a_loader_as_pytorch_does_also_after_an_exception():
    loader, expected = DataLoader(DATA, 4, shuffle=True), mlp()
    train_eagerly(expected, sgd(expected), F.cross_entropy, [*loader, *loader, *loader])
    model = mlp()
    with trainer_of(model, callbacks=[stop_at(8)]) as trainer:
        trainer.fit(loader)
        with pytest.raises(Stop):
            trainer.fit(loader, epochs=9)
        assert trainer.fit(loader, epochs=2).steps == 10
    assert_same_weights(model, expected)


def test_manual_seed_is_the_default_seed():
    one, other = (flat(fit(lambda: DATA, seed)) for seed in (5, 6))
    assert not torch.equal(one, other)
    assert torch.equal(flat(fit(lambda: DATA, 6, train={"seed": 5})), one)


def test_a_checkpoint_cannot_hold_objects():
    class Creates:
        def __reduce__(self):
            return os.mkdir, ("created",)

    with pytest.raises(millrace.Error, match="damaged"):
        decode(encode(Creates()), "state")
    assert not Path("created").exists()


class Tally(nn.Module):
    """Under SGD with lr 1, it counts each token."""

    def __init__(self, reads_text=False):
        super().__init__()
        self.seen, self.reads_text = nn.Embedding.from_pretrained(torch.zeros(4, 1), freeze=False), reads_text

    def forward(self, tokens, text=None):
        return -self.seen(tokens).sum() * (len(text[0]) if self.reads_text else 1)


def count(model, data, fallback="warn"):
    with trainer_of(
        model, torch.optim.SGD(model.parameters(), 1.0), loss=None, train={"fallback": fallback}
    ) as trainer:
        trainer.fit(data, data, batch_size=4)
    return model.seen.weight.flatten().tolist()


def test_token_lists_become_tensors_and_unread_text_is_ignored():
    rows = [{"tokens": [0, 3, i % 2], "text": "a" * i, "source": str(i) if i else None} for i in range(6)]
    assert count(Tally(), rows) == [9, 3, 0, 6]
    with pytest.raises(millrace.Error, match="cannot read text"):
        count(Tally(reads_text=True), rows, fallback="error")
    with pytest.raises(millrace.Error, match=r"'tokens'.*collate_fn"):
        count(Tally(), [{"tokens": [1] * i} for i in range(1, 5)])
    with pytest.raises(millrace.Error, match="with_format"):
        count(Tally(), DataLoader([{"tokens": [1, 2], "text": "a"}] * 4, 4))


@pytest.mark.parametrize("parallel", [None, {"stages": 2}])
def test_time_major_tokens_with_a_flat_target(parallel):
    model = nn.Sequential(nn.Embedding(3, 4), nn.Linear(4, 3), nn.Flatten(0, 1)).double()
    tokens = DATA.tensors[1]
    batches = [(tokens[: 4 * length].view(length, 4), tokens[1 : 4 * length + 1]) for length in (5, 5, 3)]
    assert_steps_match(model, F.cross_entropy, batches, parallel=parallel)
