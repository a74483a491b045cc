"""The sizes and structures of batches that a converted model accepts."""

import math

import numpy as np
import pytest
import torch
from architectures import tagged_text, token_loss
from converting import Encoder, Net, assert_trains_like_pytorch, infer, native_step, numbers, recurrent
from torch import nn
from torch.nn import functional as F

from millrace import Error
from millrace._convert import (
    convert_prediction,
    convert_training,
)

pytestmark = pytest.mark.usefixtures("isolated")


# Sizes


def test_sequence_first_transformer_with_a_length_equal_to_other_sizes():
    model = Encoder()
    converted = convert_training(model, tagged_text(8, 8, 0), token_loss)
    assert converted.manifest["whole_batch"] == ""
    assert_trains_like_pytorch(converted, model, tagged_text(3, 13, 1), token_loss, [1, 2])


@pytest.mark.parametrize(("kind", "options"), [(nn.GRU, {"bidirectional": True}), (nn.RNN, {"bias": False})])
def test_recurrent_network_on_floats(kind, options):
    model = recurrent(kind, **options)
    converted = convert_training(model, numbers(2, 6), F.mse_loss)
    assert [entry["shape"] for entry in converted.manifest["inputs"]] == [["B", "T", 6], ["B", "T", 4]]
    assert_trains_like_pytorch(converted, model, numbers(4, 11), F.mse_loss, [3, 1])
    assert_trains_like_pytorch(converted, model, numbers(2, 1), F.mse_loss, [1, 1])


BRANCHES = {
    "long": (lambda self, h: h.sin() if h.shape[1] > 8 else h, (3, 8), (3, 9)),
    "one position": (lambda self, h: h.sin() if h.shape[1] == 1 else h, (3, 2), (3, 1)),
    "large batch": (lambda self, h: h.sin() if h.shape[0] > 3 else h, (9, 4), (3, 4)),
    "one sample": (lambda self, h: h.sin() if len(h) == 1 else h, (2, 4), (1, 4)),
}


@pytest.mark.parametrize("name", BRANCHES)
def test_a_branch_on_a_size_becomes_a_guard(name):
    function, same, other = BRANCHES[name]
    model = Net(function)
    converted = convert_training(model, numbers(4, 5), F.mse_loss)
    assert_trains_like_pytorch(converted, model, numbers(*same), F.mse_loss, [1, same[0] - 1])
    with pytest.raises(Error, match=r"test_convert_batches\.py:\d+: .*h\.sin"):
        native_step(converted, numbers(*other), [other[0]])


def test_a_first_batch_of_one_sample_never_trains_the_other_branch():
    with pytest.raises(Error, match=r"h\.sin"):
        converted = convert_training(Net(BRANCHES["one sample"][0]), numbers(1, 5), F.mse_loss)
        native_step(converted, numbers(1, 5), [1])


def test_a_convolution_accepts_any_batch_and_length():
    model = Net(lambda self, h: self.inner(h.mT).mT, inner=nn.Conv1d(8, 8, 3, padding=1))
    converted = convert_training(model, numbers(2, 5), F.mse_loss)
    assert converted.manifest["guards"] == []
    assert_trains_like_pytorch(converted, model, numbers(40, 33), F.mse_loss, [39, 1])


@pytest.mark.parametrize(
    "function",
    [
        lambda self, h: F.max_pool1d(h.mT, 2).mT,
        lambda self, h: F.max_pool1d(h.mT, h.shape[1]).mT,
        lambda self, h: h / math.sqrt(h.shape[1]) / torch.tensor(h.shape[0]),
        lambda self, h: h[:, :-1].reshape(-1, 8),
        lambda self, h: torch.cdist(h, torch.eye(8)),
    ],
)
def test_the_length_stays_open(function):
    def loss(output, target):
        return output.square().mean()

    model = Net(function)
    converted = convert_training(model, numbers(3, 9), loss)
    for length in (2, 30):
        assert_trains_like_pytorch(converted, model, numbers(4, length), loss, [1, 3])


def test_a_loop_over_positions_fixes_the_length():
    model = Net(lambda self, h: torch.stack([h[:, t] * t for t in range(h.shape[1])], 1))
    converted = convert_training(model, numbers(2, 5), F.mse_loss)
    assert converted.manifest["inputs"][0]["shape"] == ["B", 5, 6]
    assert_trains_like_pytorch(converted, model, numbers(3, 5), F.mse_loss, [2, 1])


# Batches


@pytest.mark.parametrize(
    ("batch", "message"),
    [
        (torch.ones(2, 6), r"a batch is \(inputs, target\)"),
        ((np.ones((2, 6)), torch.ones(2, 4)), "convert it to a tensor"),
        ((torch.ones(0, 6), torch.ones(0, 4)), "at least one sample"),
        ((torch.ones(2, 5), torch.ones(2, 4)), "fails on the batch"),
        ((torch.ones(2, 6), torch.full((2,), 9)), "fails on the batch.*out of bounds"),
    ],
)
def test_malformed_example(batch, message):
    with pytest.raises(Error, match=message) as caught:
        convert_training(Net(), batch, F.cross_entropy)
    assert caught.value.code == "invalid-argument"


def test_flatten():
    class Scaled(Net):
        def forward(self, x, shift, scale):
            return {"scores": (super().forward(x + shift) * scale, None)}

    def loss(output, target):
        return F.mse_loss(output["scores"][0], target)

    model, (x, target), shift = Scaled(), numbers(3), torch.ones(3, 6)
    converted = convert_training(model, ({"shift": shift, "scale": 2, "x": x}, target), loss)
    flat = converted.flatten([{"x": x, "scale": 2, "shift": shift}, target])
    assert list(map(id, flat)) == [id(x), id(target), id(shift)]
    with pytest.raises(Error, match=r"\['scale'\]: expected 2.* got 3"):
        converted.flatten(({"x": x, "scale": 3, "shift": shift}, target))
    with pytest.raises(Error, match=r"expected a dict with the keys \['scale', 'shift', 'x'\]"):
        converted.flatten(({"x": x}, target))
    prediction = convert_prediction(model, (x, shift, 5), converted)
    torch.testing.assert_close(prediction.unflatten(infer(prediction, (x, shift, 5))), model(x, shift, 5))
