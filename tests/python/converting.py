"""Small models, and steps of their conversions on the native interpreter."""

import itertools

import pytest
import torch
from architectures import VOCABULARY
from torch import nn


class Net(nn.Module):
    """Two linear maps around `middle(self, hidden)`, which may use the keyword arguments as attributes."""

    def __init__(self, middle=lambda self, hidden: hidden.tanh(), buffers=(), **attributes):
        super().__init__()
        self.first = nn.Linear(6, 8)
        self.middle = Middle(middle, dict(buffers), attributes)
        self.last = nn.Linear(8, 4)

    def forward(self, x):
        return self.last(self.middle(self.first(x)))


class Middle(nn.Module):
    def __init__(self, function, buffers, attributes):
        super().__init__()
        self.function = function
        for name, value in buffers.items():
            self.register_buffer(name, value)
        for name, value in attributes.items():
            setattr(self, name, value)

    def forward(self, hidden):
        return self.function(self, hidden)


def around(module):
    return Net(lambda self, hidden: self.inner(hidden), inner=module)


def classes(samples, *length):
    return torch.randn(samples, *length, 6), torch.randint(4, (samples, *length))


def numbers(samples, *length):
    return torch.randn(samples, *length, 6), torch.rand(samples, *length, 4)


def forward(converted, microbatch, buffers, seed=0, step=0):
    outputs, stash = [], []
    for layer in range(len(converted.manifest["layers"])):
        outputs, saved = converted.native.forward(layer, microbatch, outputs, buffers, seed, step)
        stash.append(saved)
    return outputs, stash


def infer(converted, batch):
    inputs = converted.flatten(batch)
    return forward(converted, converted.native.microbatch(inputs, 0, len(inputs[0])), buffers_of(converted))[
        0
    ]


def buffers_of(converted):
    names = [tensor["name"] for tensor in converted.manifest["tensors"] if tensor["kind"] == "buffer"]
    return {name: converted.tensors[name].clone() for name in names}


def native_step(converted, batch, parts, buffers=None, seed=0, step=0):
    """The parts' shares of the loss, and the summed gradients."""
    shares, gradients = [], {}
    buffers = buffers_of(converted) if buffers is None else buffers
    for first, count in zip(itertools.accumulate([0, *parts]), parts, strict=False):
        microbatch = converted.native.microbatch(converted.flatten(batch), first, count)
        (share,), stash = forward(converted, microbatch, buffers, seed, step)
        shares.append(share.item())
        flowing = [torch.ones_like(share)]
        for layer in reversed(range(len(stash))):
            flowing, weights = converted.native.backward(layer, stash[layer], flowing)
            for name, gradient in weights.items():
                gradients[name] = gradients.get(name, 0) + gradient
    return shares, gradients


def pytorch_loss(model, batch, loss):
    if loss is None:
        return model(**batch).loss
    inputs, target = batch
    return loss(model(*inputs) if isinstance(inputs, tuple) else model(inputs), target)


def assert_close(shares, gradients, expected_loss, expected, tolerance=2e-5):
    assert sum(shares) == pytest.approx(expected_loss, rel=tolerance)
    assert gradients.keys() == expected.keys()
    scale = max(gradient.abs().max() for gradient in expected.values())
    assert scale > 0
    for name, gradient in expected.items():
        assert (gradients[name] - gradient).abs().max() <= tolerance * scale, name


def assert_trains_like_pytorch(converted, model, batch, loss, parts, tolerance=2e-5):
    buffers = buffers_of(converted)
    shares, gradients = native_step(converted, batch, parts, buffers)
    value = pytorch_loss(model, batch, loss)
    model.zero_grad()
    value.backward()
    expected = {name: p.grad.to_dense() for name, p in model.named_parameters() if p.grad is not None}
    assert_close(shares, gradients, value.item(), expected, tolerance)
    for name, buffer in buffers.items():
        torch.testing.assert_close(buffer, model.get_buffer(name))


def operators(graph):
    return [node["op"] for node in graph["nodes"]]


def layer_names(converted):
    return [layer["name"] for layer in converted.manifest["layers"]]


def kinds(converted):
    return {tensor["name"]: tensor["kind"] for tensor in converted.manifest["tensors"]}


class Encoder(nn.Module):
    def __init__(self, dropout=0.0):
        super().__init__()
        self.embedding = nn.Embedding(VOCABULARY, 8)
        layer = nn.TransformerEncoderLayer(8, 2, 16, dropout)
        self.encoder = nn.TransformerEncoder(layer, 2, enable_nested_tensor=False)
        self.head = nn.Linear(8, VOCABULARY)

    def forward(self, tokens):
        causal = torch.ones(tokens.shape[1], tokens.shape[1], dtype=torch.bool).triu(1)
        hidden = self.encoder(self.embedding(tokens.T), causal, src_key_padding_mask=tokens == 0)
        return self.head(hidden).transpose(0, 1)


def recurrent(kind, **options):
    inner = kind(8, 8 // (1 + options.get("bidirectional", False)), 2, batch_first=True, **options)
    return Net(lambda self, h: self.inner(h)[0] + self.inner(h)[0][:, -1:], inner=inner)
