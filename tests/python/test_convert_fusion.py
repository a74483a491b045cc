"""Patterns that become fused operators, and similar ones that must not, against the eager module."""

import math

import pytest
import torch
from converting import Net, assert_close, native_step, numbers, operators
from torch import nn
from torch.nn import functional as F
from training import FULL

from millrace._convert import convert_training, eager_step

pytestmark = pytest.mark.usefixtures("isolated")
attend = F.scaled_dot_product_attention


def on_heads(function):
    """`function(weight, query, key, value)` gets a vector of 6, and four heads of that width."""

    def middle(self, hidden):
        heads = [part.unflatten(2, (4, 6)).transpose(1, 2) for part in self.up(hidden).chunk(3, -1)]
        return hidden + self.down(function(self.weight, *heads).transpose(1, 2).flatten(2))

    linear = {"up": nn.Linear(8, 72), "down": nn.Linear(24, 8, bias=False)}
    return nn.Sequential(
        *Net(middle, weight=nn.Parameter(torch.randn(6)), **linear).children(), nn.Linear(4, 4)
    )


def holes(q):
    """Some queries see nothing."""
    return (q[:, :1, :, :1] > -0.2) & (q[:, :1, None, :, 1] > -0.2)


def lowest(q):
    return (~holes(q)).to(q.dtype) * torch.finfo(q.dtype).min


def halves(x):
    return torch.cat([-x[..., 3:], x[..., :3]], -1)


def neighbours(x):
    return torch.stack([-x[..., 1::2], x[..., ::2]], -1).flatten(-2)


def rms(x, dim=-1):
    return x * torch.rsqrt(x.pow(2).mean(dim, keepdim=True) + 1e-3)


def gelu(x, cubic=0.044715):
    return 0.5 * x * (1 + torch.tanh(math.sqrt(2 / math.pi) * (x + cubic * x**3)))


def llama(w, q, k, v):
    q = w * rms(q)
    k, v = (each[:, :2].repeat_interleave(2, 1) for each in (k, v))
    return attend(q * w.cos() + halves(q) * w.sin(), k, v, holes(q), 0.3)


def written_out(w, q, k, v):
    future = torch.ones(q.shape[2], q.shape[2], dtype=torch.bool).triu(1)
    return F.dropout((q @ k.mT / 3).masked_fill(future, -math.inf).softmax(-1), 0.2) @ v


def near_misses(w, q, k, v):
    q = q * w + torch.cat([-q[..., :3], q[..., 3:]], -1) * k
    return (rms(q, 1) @ gelu(k, 0.05).mT).softmax(-2) @ v


def reads_probabilities(w, q, k, v):
    probabilities = (q @ k.mT).softmax(-1)
    return probabilities @ v + probabilities[..., :1]


# The function, and the fused operators of its forward pass.
CASES = {
    "llama": (llama, "attention rms_norm rotary"),
    "learned-bias": (
        lambda w, q, k, v: attend(q, k, gelu(v), lowest(q) + k[:, :, None, :, 0]),
        "attention gelu",
    ),
    "near-misses": (near_misses, ""),
}
if FULL:
    CASES |= {
        "causal": (
            lambda w, q, k, v: attend(q, k[:, :1], v[:, :1], None, 0.1, True, enable_gqa=True),
            "attention",
        ),
        "flash": (lambda w, q, k, v: attend(q, k, v, holes(q), scale=2), "attention"),
        "flash-lowest": (lambda w, q, k, v: attend(q, k, v, lowest(q)), "attention"),
        "mask-of-queries": (lambda w, q, k, v: attend(q, k, v, q[..., :1] > 0, 0.1), "attention"),
        "narrow-keys": (lambda w, q, k, v: attend(q[..., ::2], k[..., ::2], v), "attention"),
        "tiled-heads": (lambda w, q, k, v: attend(q, k[:, :2].repeat(1, 2, 1, 1), v), "attention"),
        "written-out": (written_out, "attention"),
        "reads-probabilities": (reads_probabilities, ""),
        "interleaved": (lambda w, q, k, v: neighbours(q) * v + k * q, "rotary"),
        "norms": (
            lambda w, q, k, v: F.rms_norm(q, [6], 1 + w) + rms(k) * F.layer_norm(v, [6], w),
            "rms_norm",
        ),
        "adapter": (lambda w, q, k, v: F.silu(q) * (k + v[..., :1] @ w[None] * 0.3), ""),
        "broadcast-product": (lambda w, q, k, v: q + k @ w[:, None], ""),
    }


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64][: 1 + FULL], ids=str)
@pytest.mark.parametrize("name", CASES)
def test_pattern(name, dtype):
    function, expected = CASES[name]
    torch.manual_seed(0)
    model = on_heads(function).to(dtype)
    example, batch = (tuple(each.to(dtype) for each in numbers(*sizes)) for sizes in [(3, 7), (5, 53)])
    converted = convert_training(model, example, F.mse_loss)
    found = {
        op.split("::")[1] for layer in converted.manifest["layers"] for op in operators(layer["forward"])
    }
    assert found & {"attention", "gelu", "rms_norm", "rotary"} == set(expected.split())
    assert name != "llama" or not found & {"expand", "bmm", "uniform"}
    reference = eager_step(model, batch, F.mse_loss, converted, seed=4, step=2, part_sizes=[5])
    tolerance = 1e-12 if dtype == torch.float64 else 3e-6
    assert_close(*native_step(converted, batch, [2, 3], seed=4, step=2), *reference, tolerance)


@pytest.mark.parametrize("softmax", ["safe", "flash", "plain"])
def test_dead_queries_get_zeros_and_pass_no_gradient(softmax):
    heads = torch.randn(3, 2, 4, 5, 6, dtype=torch.float64, requires_grad=True)
    live, seed = torch.arange(10).view(2, 5) % 3 > 0, torch.randn_like(heads[0])
    found, _ = torch.ops.millrace.attention(*heads, None, live, True, None, softmax)
    expected = attend(*heads, is_causal=True) * live[:, None, :, None]
    torch.testing.assert_close(
        *([each, *torch.autograd.grad(each, heads, seed)] for each in (found, expected))
    )


@pytest.mark.parametrize(
    "wrong",
    [
        {"key": torch.ones(2, 3, 5, 6)},
        {"mask": torch.ones(4)},
        {"live_queries": torch.ones(2, 5)},
        {"dropout_p": 0.5},
    ],
)
def test_attention_rejects_arguments_that_do_not_fit(wrong):
    heads = dict.fromkeys(["query", "key", "value"], torch.ones(2, 4, 5, 6))
    with pytest.raises(RuntimeError, match="do not fit"):
        torch.ops.millrace.attention(
            **heads | {"mask": None, "live_queries": None, "is_causal": False} | wrong
        )


def test_operators_take_no_rows():
    x, weight = torch.ones(1, 4, 0, 6, requires_grad=True), torch.ones(6, requires_grad=True)
    normalized, _ = torch.ops.millrace.rms_norm(x, weight, 0.1)
    turned = torch.ops.millrace.rotary(normalized, x, x, False, False)
    torch.ops.millrace.attention(turned, x, x, None, None, True)[0].sum().backward()
    assert x.grad.shape == x.shape
    assert torch.equal(weight.grad, torch.zeros(6))
