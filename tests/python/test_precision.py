"""Converted models in mixed precision, against PyTorch's autocast."""

import itertools

import pytest
import torch
from architectures import ARCHITECTURES
from torch import nn
from torch.optim import SGD
from training import FULL, TWO_STAGES, eager_loss, flat

import millrace

DTYPES = {"bf16": torch.bfloat16, "fp16": torch.float16}
LOSS_SCALE = 64.0


def eager_update(name, batch, dtype):
    case = ARCHITECTURES[name]()
    before = flat(case.model)
    with torch.autocast("cpu", dtype, enabled=dtype is not None):
        loss = eager_loss(case.model, case.loss, batch)
    (loss * LOSS_SCALE).backward()
    SGD(case.model.parameters(), lr=0.1 / LOSS_SCALE).step()
    return loss.item(), flat(case.model) - before


@pytest.mark.parametrize(
    ("name", "precision"),
    list(itertools.product(ARCHITECTURES, DTYPES)) if FULL else [("gpt2", "fp16"), ("unet", "bf16")],
)
def test_is_as_close_to_float32_as_autocast(name, precision):
    case = ARCHITECTURES[name]()
    batch, before = case.batch(4, 7, 0), flat(case.model)
    exact_loss, exact = eager_update(name, batch, None)
    train = {"precision": precision, "loss_scale": LOSS_SCALE}
    optimizer = SGD(case.model.parameters(), lr=0.1)
    with millrace.Trainer(case.model, optimizer, loss=case.loss, parallel=TWO_STAGES, train=train) as trainer:
        loss = trainer.step(batch)
    epsilon = torch.finfo(DTYPES[precision]).eps
    assert loss == pytest.approx(exact_loss, rel=epsilon)
    assert {parameter.dtype for parameter in case.model.parameters()} == {torch.float32}
    error = (flat(case.model) - before - exact).norm()
    assert error > 1e-3 * epsilon * exact.norm()
    if name != "lstm":  # recurrent layers stay float32, and not every CPU has autocast's kernel
        assert error <= 2 * (eager_update(name, batch, DTYPES[precision])[1] - exact).norm()
    else:
        assert error <= 2 * epsilon * exact.norm()


def in_region(layer, x):
    with torch.autocast(x.device.type, enabled=False):
        return layer(x.float())


def in_transformers_region(layer, x):
    from transformers.utils.generic import maybe_autocast

    with maybe_autocast(x.device.type, enabled=False):
        return layer(x.float())


def in_region_if_needed(layer, x):
    return in_region(layer, x) if torch.is_autocast_enabled("cpu") else layer(x)


class ExactLinear(torch.autograd.Function):
    @staticmethod
    @torch.amp.custom_fwd(device_type="cpu", cast_inputs=torch.float32)
    def forward(ctx, x, weight):
        ctx.save_for_backward(x, weight)
        return x @ weight.t()

    @staticmethod
    @torch.amp.custom_bwd(device_type="cpu")
    def backward(ctx, gradient):
        x, weight = ctx.saved_tensors
        return gradient @ weight, gradient.t() @ x


def in_custom_function(layer, x):
    return ExactLinear.apply(x, layer.weight)


class Router(nn.Module):
    """In bfloat16, 1001 rounds to 1000. Only `rounded` may do that."""

    def __init__(self, call):
        super().__init__()
        self.call, self.gain = call, nn.Parameter(torch.ones(2))
        self.exact, self.rounded = (nn.Linear(2, 1, bias=False) for _ in range(2))
        for layer in (self.exact, self.rounded):
            layer.weight.data = torch.tensor([[1001.0, -1000.0]])

    def forward(self, x):
        return self.call(self.exact, x * self.gain) * 1001 + self.rounded(x)


@pytest.mark.parametrize("call", [in_region, in_transformers_region, in_region_if_needed, in_custom_function])
def test_a_region_without_autocast_stays_in_float32(call):
    ours, theirs, x = Router(call), Router(call), torch.ones(4, 2)
    with torch.autocast("cpu"):
        expected = theirs(x).mean()
    expected.backward()
    SGD(theirs.parameters(), lr=1).step()
    options = {"parallel": TWO_STAGES, "train": {"precision": "bf16", "fallback": "error"}}
    with millrace.Trainer(
        ours, SGD(ours.parameters(), lr=1), loss=lambda y, _: y.mean(), **options
    ) as trainer:
        assert trainer.step((x, x)) == expected.item() == 1001
    assert torch.equal(flat(ours), flat(theirs))


class UpcastScores(nn.Module):
    """The scores are 1001 and 1000, which differ only in float32."""

    def __init__(self):
        super().__init__()
        self.key = nn.Parameter(torch.tensor([[1001.0], [1000.0]]))

    def forward(self, query):
        key = self.key.expand(len(query), 2, 2, 1)
        with torch.autocast("cpu", enabled=False):
            scores = query @ key.transpose(2, 3)
        return scores.softmax(-1) @ (key - 1000)


def test_fusing_attention_keeps_its_float32_scores():
    model, query = UpcastScores(), torch.ones(4, 2, 2, 1)
    options = {"loss": lambda y, _: y.mean(), "train": {"precision": "bf16", "fallback": "error"}}
    with millrace.Trainer(model, SGD(model.parameters()), parallel={"workers": 1}, **options) as trainer:
        assert trainer.step((query, query)) == pytest.approx(torch.tensor(1.0).sigmoid().item(), rel=2**-8)
