"""Large gradient sums start unwritten. Every kind of first term must give PyTorch's gradient."""

import pytest
import torch
from parallelizing import assert_same_script
from torch import nn
from torch.nn import functional as F

WIDTH = 128


class ManyUses(nn.Module):
    def __init__(self):
        super().__init__()
        self.table, self.convolution = nn.Embedding(WIDTH, WIDTH), nn.Conv1d(WIDTH, WIDTH, 1)
        self.once, self.twice = nn.Linear(WIDTH, WIDTH), nn.Linear(WIDTH, WIDTH)
        self.sliced, self.scaled = (nn.Parameter(torch.randn(2 * WIDTH, WIDTH) / WIDTH) for _ in range(2))
        self.experts = nn.Parameter(torch.randn(3, WIDTH, WIDTH) / WIDTH)

    def forward(self, tokens):
        x = self.twice(self.once(self.twice(self.table(tokens))))
        x = self.convolution(F.linear(x, self.sliced[:WIDTH]).transpose(1, 2)).transpose(1, 2)
        x = F.linear(x, self.scaled.tanh())[..., :WIDTH].flatten(0, 1).contiguous()
        ends = torch.tensor([2, 2, 8], dtype=torch.int32)  # the second expert gets no rows
        x = torch.cat([F.grouped_mm(x[:8], self.experts.transpose(-2, -1), offs=ends), x[8:]])
        return F.cross_entropy(F.linear(x, self.table.weight), tokens.flatten())


@pytest.mark.filterwarnings("ignore:millrace.*not divided")
@pytest.mark.parametrize("kernels", ["auto", "libtorch"])
def test_no_old_memory_reaches_a_gradient(kernels):
    def script(wrap):
        model = wrap(ManyUses())
        for _ in range(3):
            for each in model.parameters():  # the next sums reuse this memory
                if each.grad is not None:
                    each.grad.fill_(torch.nan)
            model.zero_grad()
            (loss := model(torch.randint(WIDTH, (4, 6)))).backward()
            yield loss

    assert_same_script(script, {"stages": 1}, {"fallback": "error", "kernels": kernels}, 1e-5)
