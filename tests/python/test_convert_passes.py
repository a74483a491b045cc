"""The converter's passes: each one on against off, and the switches that debug them."""

import dataclasses
import math

import pytest
import torch
from converting import assert_close, native_step
from torch import nn
from torch.nn import functional as F

import millrace
from millrace._convert import convert_training
from millrace._convert.passes import pipeline

pytestmark = pytest.mark.usefixtures("isolated")


def gelu(x):
    return 0.5 * x * (1 + torch.tanh(math.sqrt(2 / math.pi) * (x + 0.044715 * x**3)))


def rotary(x):
    heads = x[:, None]
    return (heads * heads.cos() + torch.cat([-heads[..., 2:], heads[..., :2]], -1) * heads.sin())[:, 0]


def causal_convolution(x, w):
    filters = (w[:, None] * w)[:, None]
    return F.conv1d(x.transpose(1, 2), filters, padding=3, groups=4)[..., : x.shape[1]].transpose(1, 2)


# For each optional pass, a function of [B, T, 4] and a vector of 4 that it rewrites.
PATTERNS = {
    "convert.attention": lambda x, w: F.scaled_dot_product_attention(*[x[:, None]] * 3)[:, 0],
    "convert.dead_rows": lambda x, w: x.tanh(),
    "convert.narrow_factor": lambda x, w: x[..., :1] @ w[None] * 0.3,
    "convert.rms_norm": lambda x, w: x * torch.rsqrt(x.pow(2).mean(-1, keepdim=True) + 1e-3) * w,
    "convert.rotary": lambda x, w: rotary(x),
    "convert.gelu": lambda x, w: gelu(x),
    "convert.causal_convolution": causal_convolution,
    "convert.delay_activations": lambda x, w: F.silu(x) * x.cos(),
}


class Block(nn.Module):
    def __init__(self, name):
        super().__init__()
        self.linear, self.weight = nn.Linear(4, 4), nn.Parameter(torch.randn(4))
        self.function = PATTERNS[name]

    def forward(self, x):
        return self.function(self.linear(x), self.weight)


def batch(samples, length):
    labels = torch.randint(4, (samples, length))
    labels[:, 1::2] = -100
    return torch.randn(samples, length, 4, dtype=torch.float64), labels


def cross_entropy(output, labels):
    return F.cross_entropy(output.flatten(0, 1), labels.flatten())


def converted(name):
    torch.manual_seed(0)
    model = nn.Sequential(Block(name), *(nn.Linear(4, 4) for _ in range(3)))  # so no cut divides the block
    return convert_training(model.double(), batch(3, 7), cross_entropy)


def planted(monkeypatch, rewrite):
    def run(trace, program, layers):
        return [dataclasses.replace(layer, nodes=rewrite(layer.nodes)) for layer in layers]

    monkeypatch.setattr(pipeline, "PASSES", [*pipeline.PASSES, pipeline.LayerPass("convert.planted", run)])


@pytest.mark.parametrize("name", [each.name for each in pipeline.PASSES if each.is_optional])
def test_a_pass_changes_the_graphs_and_not_the_results(name, monkeypatch):
    on = converted(name)
    monkeypatch.setenv("MILLRACE_DISABLE_PASSES", name)
    off, given = converted(name), batch(5, 9)
    assert on.manifest != off.manifest
    shares, gradients = native_step(off, given, [2, 3])
    assert_close(*native_step(on, given, [2, 3]), sum(shares), gradients, 1e-12)


def test_dumps_show_what_a_pass_changes_even_if_the_conversion_is_cached(monkeypatch, capsys):
    converted("convert.gelu")
    monkeypatch.setenv("MILLRACE_DUMP_PASSES", "convert.gelu, convert.rotary")
    converted("convert.gelu")
    _, before, after = capsys.readouterr().err.split("=== ")
    assert before.startswith("before convert.gelu: layer") and "aten::tanh(" in before
    assert (
        after.startswith("after convert.gelu: layer")
        and "aten::gelu(" in after
        and "aten::tanh(" not in after
    )


@pytest.mark.parametrize(
    ("rewrite", "fault"),
    [
        (lambda nodes: nodes[1:], "reads a value that is not defined"),
        (lambda nodes: nodes[:-1], "an output is not defined"),
        (lambda nodes: nodes + nodes[-1:], "for the second time"),
    ],
)
def test_the_verifier_names_a_faulty_pass(rewrite, fault, monkeypatch):
    monkeypatch.setenv("MILLRACE_VERIFY_PASSES", "1")
    planted(monkeypatch, rewrite)
    with pytest.raises(millrace.Error, match=f"after the pass 'convert.planted': .*{fault}"):
        converted("convert.dead_rows")


def test_all_disables_a_faulty_pass(monkeypatch):
    planted(monkeypatch, lambda nodes: [])
    monkeypatch.setenv("MILLRACE_DISABLE_PASSES", "all")
    assert "aten::tanh" in str(converted("convert.gelu").manifest)


@pytest.mark.parametrize("name", ["convert.gleu", "convert.keep_unfused"])
def test_an_unknown_or_required_pass_cannot_be_disabled(name, monkeypatch):
    monkeypatch.setenv("MILLRACE_DISABLE_PASSES", name)
    with pytest.raises(millrace.Error, match=f"MILLRACE_DISABLE_PASSES: the pass '{name}'"):
        pipeline.switches()
