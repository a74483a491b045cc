"""Recurrent layers in float32, where Millrace's kernels run and keep their activations."""

import pytest
import torch
from parallelizing import assert_same_script
from torch import nn


class Twice(nn.Module):
    """Two layers read one input, and one of them runs from two states."""

    def __init__(self, kind):
        super().__init__()
        self.first, self.second = (kind(20, 35, 2, batch_first=True, bidirectional=True) for _ in range(2))
        self.inner, self.head = nn.Linear(7, 20), nn.Linear(70, 3)

    def forward(self, x):
        x = self.inner(x)
        output, state = self.first(x)
        return self.head(output + 2 * self.second(x)[0] + 3 * self.first(x, state)[0])


@pytest.mark.parametrize("kind", [nn.GRU, nn.LSTM])
@pytest.mark.parametrize("layout", [{"workers": 1, "threads": 2}, {"stages": 2, "recompute": "layer"}])
def test_results_and_gradients_are_pytorchs(kind, layout):
    def script(wrap):
        model = wrap(Twice(kind))
        for samples in (13, 13, 1):
            (output := model(torch.randn(samples, 9, 7))).square().mean().backward()
            yield output

    assert_same_script(script, layout, tolerance=1e-5)
