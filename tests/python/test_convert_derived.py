"""The passes on autograd's graphs, and products that skip the rows without a gradient."""

import copy
import math

import pytest
import torch
from converting import assert_close, assert_trains_like_pytorch, native_step, operators
from torch import nn
from torch.nn import functional as F
from training import FULL

import millrace
from millrace._convert import convert_training

pytestmark = pytest.mark.usefixtures("isolated")
CLASSES = 600


class Middle(nn.Module):
    def __init__(self, function, outputs=8):
        super().__init__()
        self.first, self.second, self.function = nn.Linear(8, 8), nn.Linear(8, outputs), function

    def forward(self, x):
        return self.second(self.function(self.first(x)))


def all_operators(converted):
    graphs = (layer[name] for layer in converted.manifest["layers"] for name in ("forward", "input_gradient"))
    return [op.split("::")[1] for graph in graphs for op in operators(graph)]


@pytest.mark.parametrize(
    ("function", "casts"),
    [
        (lambda x: (x.sin().bfloat16().float().bfloat16() * 1).float().sin(), 2),
        (lambda x: x.sin().bfloat16().half().bfloat16().float().sin(), 4),
    ],
    ids=["exact", "rounding"],
)
def test_only_identities_are_bypassed(function, casts):
    model, batch = nn.Sequential(Middle(function), Middle(torch.sin)), (torch.randn(4, 8), torch.randn(4, 8))
    converted = convert_training(model, batch, F.mse_loss)
    assert all_operators(converted).count("_to_copy") == casts
    assert_trains_like_pytorch(converted, model, batch, F.mse_loss, [4], 2e-6)


@pytest.mark.parametrize("widen", [lambda y: torch.zeros(y.shape) + y, lambda y: y.double().float()])
def test_mixed_precision_keeps_what_widens_a_value(widen):
    torch.manual_seed(0)
    model, batch = Middle(lambda y: widen(y) + 1000 - 1000), (torch.randn(4, 8), torch.randn(4, 8))
    with torch.autocast("cpu"):
        expected = F.mse_loss(model(batch[0]), batch[1]).item()
    optimizer, keys = torch.optim.SGD(model.parameters(), 0.1), {"precision": "bf16", "fallback": "error"}
    with millrace.Trainer(model, optimizer, loss=F.mse_loss, parallel={"workers": 1}, train=keys) as trainer:
        assert float(trainer.step(batch)) == pytest.approx(expected, rel=2e-3)


def test_an_output_that_equals_a_weight_or_another_output_has_its_own_memory():
    class Copies(Middle):
        def forward(self, x):
            y = super().forward(x)
            return y, (y * 1).flatten(), (x * 1).flatten()

    model, x = millrace.parallelize(Copies(torch.sin), train={"fallback": "error"}), torch.ones(4, 8)
    y, *copies = model(x)
    expected = y.detach().clone()
    for each in copies:
        each.detach().zero_()
    assert torch.equal(y, expected) and x.all()


def written_out_loss(logits, labels):
    """A small operator stands between each two that read the logits."""
    is_label = torch.arange(CLASSES) == labels.clamp(min=0)[..., None]
    shifted = logits - logits.amax(-1).detach()[..., None]
    total = shifted.exp().sum(-1).log()
    chosen = shifted.masked_fill(~is_label, 0).sum(-1)
    return (total - chosen).masked_fill(labels < 0, 0).sum()


def test_wide_rows_are_grouped_and_keep_their_values(monkeypatch):
    torch.manual_seed(0)
    model = nn.Sequential(Middle(torch.sin), Middle(torch.sin, CLASSES))
    batch = torch.randn(4, 5, 8), torch.randint(CLASSES, (4, 5)).where(torch.rand(4, 5) < 0.6, -100)
    grouped = convert_training(model, batch, written_out_loss)
    assert_trains_like_pytorch(grouped, model, batch, written_out_loss, [1, 3], 2e-6)
    names = " ".join(all_operators(grouped))
    assert "sub.Tensor exp sum.dim_IntList eq.Tensor bitwise_not masked_fill.Scalar sum.dim_IntList" in names
    monkeypatch.setenv("MILLRACE_DISABLE_PASSES", "convert.wide_rows")
    apart = convert_training(model, batch, written_out_loss)
    assert all_operators(apart) != all_operators(grouped)
    shares, gradients = native_step(apart, batch, [4])
    assert_close(*native_step(grouped, batch, [4]), sum(shares), gradients, 0)


class Residual(nn.Module):
    def __init__(self):
        super().__init__()
        self.up, self.down = nn.Linear(192, 256), nn.Parameter(torch.randn(256, 192) / 16)

    def forward(self, x):
        return x + self.up(x).tanh() @ self.down


def backward_flops(model, x, weights):
    """Of the matrix products, when the script's loss gives each row this weight."""
    model.zero_grad()
    loss = (model(x).float().square().sum(-1) * weights).sum()
    config = torch.profiler._ExperimentalConfig(profile_all_threads=True)
    with torch.profiler.profile(record_shapes=True, experimental_config=config) as profile:
        loss.backward()
    products = (each for each in profile.events() if each.name in ("aten::mm", "aten::addmm", "aten::addmm_"))
    factors = ([shape for shape in each.input_shapes if len(shape) == 2][-2:] for each in products)
    return sum(2 * math.prod(left) * right[1] for left, right in factors)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
@pytest.mark.parametrize("parallel", [{"workers": 1}, {"stages": 2}][: 1 + FULL], ids=str)
def test_rows_without_a_gradient_take_no_products(dtype, parallel):
    torch.manual_seed(0)
    plain = nn.Sequential(*(Residual() for _ in range(3))).to(dtype)
    keys = {"parallel": parallel | {"microbatches": 1}, "train": {"fallback": "error"}}
    model, x = millrace.parallelize(copy.deepcopy(plain), **keys), torch.randn(4, 16, 192).to(dtype)
    flops = []
    for live in (64, 64, 16, 1, 0):  # the first call is checked against PyTorch
        weights = (torch.randperm(64) < live).view(4, 16) * torch.randn(4, 16)
        flops.append(backward_flops(model, x, weights))
        backward_flops(plain, x, weights)
        for ours, theirs in zip(model.parameters(), plain.parameters(), strict=True):
            bound = 16 * torch.finfo(dtype).eps * float(theirs.grad.abs().max())
            torch.testing.assert_close(ours.grad, theirs.grad, rtol=0, atol=bound)
    assert flops[1] == 4 * flops[2] == 64 * flops[3] == 64 * flops[4] > 0


def test_a_nan_reaches_a_weights_gradient_through_rows_of_zeros():
    plain, x = nn.Linear(256, 256, bias=False), torch.randn(64, 256)
    x[:40] = 0
    model = millrace.parallelize(copy.deepcopy(plain), parallel={"workers": 1}, train={"fallback": "error"})
    for each in (plain, model):
        each(x).square().sum(-1).sqrt().sum().backward()
    assert plain.weight.grad.isnan().all() and model.weight.grad.isnan().all()
