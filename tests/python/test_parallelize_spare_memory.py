"""With activation checkpointing, a call recomputes only what spare memory does not hold."""

import itertools

import pytest
import torch
from parallelizing import STRICT, assert_same_script, randn
from torch import nn
from torch.utils.checkpoint import checkpoint

import millrace
from millrace._parallel.growth import UNKNOWN_GROWTH, CallGrowth

BLOCKS = 4
forward_passes = itertools.count()  # a conversion would reject a change to a list


@torch.library.custom_op("spare_memory::counted", mutates_args=())
def counted(x: torch.Tensor) -> torch.Tensor:
    next(forward_passes)
    return x.clone()


counted.register_fake(torch.empty_like)
counted.register_autograd(lambda ctx, gradient: gradient)


class Checkpointed(nn.Module):
    def __init__(self, between=torch.clone, blocks=BLOCKS):
        super().__init__()
        self.blocks = nn.ModuleList(Block(between) for _ in range(blocks)).double()

    def forward(self, x):
        for block in self.blocks:
            x = checkpoint(block, x, use_reentrant=False)
        return x


class Block(nn.Module):
    def __init__(self, between):
        super().__init__()
        self.up, self.down, self.between = nn.Linear(8, 16), nn.Linear(16, 8), between

    def forward(self, x):
        return x + self.down(self.between(self.up(x)).sin())


class Tagger(nn.Module):
    def __init__(self):
        super().__init__()
        self.embedding, self.blocks = nn.Embedding(4, 8).double(), Checkpointed(blocks=2)

    def forward(self, ids, labels):
        return nn.functional.cross_entropy(self.blocks(self.embedding(ids)).flatten(0, 1), labels.flatten())


def steps(model, count):
    optimizer = torch.optim.AdamW(model.parameters())
    for _ in range(count):
        for _ in range(2):
            loss = model(randn(6, 8)).square().mean()
            loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        yield loss


def passes_per_sample(**keys):
    parallel = {"stages": 2, "microbatches": 1} | keys
    model = millrace.parallelize(Checkpointed(counted), parallel=parallel, train=STRICT)
    counts = [next(forward_passes), *(next(forward_passes) for _ in steps(model, 4))]
    passes = [(after - before - 1) / (2 * BLOCKS) for before, after in itertools.pairwise(counts)]
    return passes, str(millrace.explain(model))


def test_later_steps_recompute_nothing():
    passes, text = passes_per_sample()
    assert passes[0] > 1.5 and passes[-1] == 1
    assert "activation checkpointing if memory is short" in text


@pytest.mark.parametrize("key", [{"recompute": "layer"}, {"memory_bytes": 1e10}], ids=str)
def test_keys_make_every_step_recompute(key):
    passes, text = passes_per_sample(**key)
    assert passes[-1] > 1.5 and "if memory is short" not in text


@pytest.mark.parametrize("options", [{}, {"processes": 2}, {"hosts": ["localhost"] * 2}], ids=str)
def test_kept_activations_give_pytorchs_values(options):
    (explanation,) = assert_same_script(lambda wrap: steps(wrap(Checkpointed()), 4), **options)
    assert "if memory is short" in str(explanation)


def test_a_size_counts_as_known_only_after_an_optimizer_step():
    growth, optimizer = CallGrowth(), torch.optim.SGD([torch.zeros(1, requires_grad=True)])
    assert growth.note(10, 10, False) == UNKNOWN_GROWTH
    optimizer.step()
    assert growth.note(10, 10, False) == UNKNOWN_GROWTH  # that was another model's optimizer
    optimizer.step()
    assert [growth.note(flops, flops, True) for flops in (5, 40, 40, 5)] == [1, 4, 4, 4]
    optimizer.step()
    assert growth.note(40, 40, True) == 1
    assert growth.note(20, 80, True) == 2


def test_a_batch_with_more_live_rows_counts_as_larger(monkeypatch):
    def note(*args):
        found.append(original(*args))
        return found[-1]

    found, original = [], CallGrowth.note
    monkeypatch.setattr(CallGrowth, "note", note)
    model = millrace.parallelize(Tagger(), parallel={"workers": 1}, train=STRICT)
    optimizer, ids = torch.optim.AdamW(model.parameters()), torch.arange(4)[:, None].expand(4, 20)
    for live in (5, 5, 5, 20):
        model(ids, ids.masked_fill(torch.arange(20) >= live, -100)).backward()
        optimizer.step()
    assert found[-2] == pytest.approx(1) and 3.5 < found[-1] <= 4
