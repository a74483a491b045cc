"""A converted model on the out-of-core matrix product."""

import copy

import pytest
import torch
from frozen_model import assert_trains_on_decoded_weights
from torch.nn.functional import cross_entropy
from training import assert_same_weights, mlp, only_with_full, points, sgd, train_eagerly

import millrace

BATCHES = [(inputs.float(), labels) for inputs, labels in (points(10, seed) for seed in range(4))]


def train_out_of_core(model, **keys):
    options = {"parallel": {"workers": 1}, "train": {"out_of_core": keys}}
    with millrace.Trainer(model, sgd(model), loss=cross_entropy, **options) as trainer:
        return [trainer.step(batch) for batch in BATCHES]


def test_matches_eager_pytorch():
    model = mlp().float()
    expected = copy.deepcopy(model)
    losses = train_eagerly(expected, sgd(expected), cross_entropy, BATCHES)
    found = train_out_of_core(model, speeds=[1, 0.5], tile=3, memory_bytes=400)
    torch.testing.assert_close(found, losses, rtol=1e-5, atol=0)  # float32, four steps
    assert_same_weights(model, expected, tolerance=1e-5)


def test_its_products_need_the_arena():
    with pytest.raises(millrace.Error, match="raise memory_bytes"):
        train_out_of_core(mlp().float(), tile=3, memory_bytes=100)


@only_with_full
@pytest.mark.usefixtures("isolated")
@pytest.mark.filterwarnings("ignore:the last steps")
def test_quantized_frozen_weights():
    options = {"train": {"out_of_core": {"tile": 32, "memory_bytes": 10**5}}}
    assert_trains_on_decoded_weights("nf4", torch.bfloat16, torch.float32, options)
