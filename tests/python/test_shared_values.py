"""What the blocks of a model derive from the batch is computed once per microbatch, with equal results."""

import copy
from collections import Counter

import pytest
import torch
from parallelizing import STRICT
from torch import nn
from torch.testing import assert_close

import millrace

pytestmark = pytest.mark.usefixtures("isolated")
WIDTH, MICROBATCHES = 8, 2


class Block(nn.Module):
    def __init__(self, rates, shift=0.0):
        super().__init__()
        self.linear, self.shift = nn.Linear(WIDTH, WIDTH), shift
        self.register_buffer("rates", rates)

    def forward(self, x, ids):
        positions = (ids != 0).cumsum(1).sub(1).clamp(min=0).unsqueeze(2)
        return self.linear(x).tanh() * (positions * self.rates + self.shift).cos()


class Stack(nn.Module):
    def __init__(self, blocks):
        super().__init__()
        self.embedding, self.blocks = nn.Embedding(5, WIDTH), nn.ModuleList(blocks)

    def forward(self, ids):
        x = self.embedding(ids)
        for block in self.blocks:
            x = block(x, ids)
        return x


def same_blocks():
    rates = torch.rand(WIDTH)
    return [Block(rates) for _ in range(4)]


def two_buffers():
    return [Block(rates) for rates in [torch.rand(WIDTH), torch.rand(WIDTH)] * 2]


def three_numbers():
    rates = torch.rand(WIDTH)
    return [Block(rates, shift) for shift in (0.5, 1.5, 0.5, 0.5 + 1e-9)]


@pytest.mark.parametrize(("blocks", "distinct"), [(same_blocks, 1), (two_buffers, 2), (three_numbers, 3)])
def test_only_equal_computations_on_equal_tensors_are_shared(blocks, distinct):
    plain = Stack(blocks())
    layout = {"workers": 1, "microbatches": MICROBATCHES}
    model = millrace.parallelize(copy.deepcopy(plain), parallel=layout, train=STRICT)
    for _ in range(3):
        ids = torch.randint(5, (4, 6))
        all_threads = torch.profiler._ExperimentalConfig(profile_all_threads=True)
        with torch.profiler.profile(experimental_config=all_threads) as profile:
            found = model(ids)
        expected = plain(ids)
        assert_close(found, expected)
        assert_close(
            torch.autograd.grad(found.square().sum(), list(model.parameters())),
            torch.autograd.grad(expected.square().sum(), list(plain.parameters())),
        )
        for each in (model, plain):
            each.blocks[0].rates.mul_(2)
    assert Counter(event.name for event in profile.events())["aten::cumsum"] == distinct * MICROBATCHES
    millrace.release(model)
