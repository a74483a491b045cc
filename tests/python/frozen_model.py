"""A small model whose frozen weights come from a file."""

import pytest
import torch
from safetensors.torch import save_file
from torch import nn
from training import on_meta, sgd, token_batch, token_loss, train_eagerly

import millrace
from millrace._convert.weights.quantization import round_to_format

FILE = "weights.safetensors"
BATCHES = [token_batch(4, 5, 0), token_batch(3, 7, 1)]


class Adapted(nn.Module):
    """No width is a multiple of a block. The head is tied, and one weight is also read by a sum."""

    def __init__(self, dtype=torch.float32, vocabulary=45):
        super().__init__()
        torch.manual_seed(0)
        self.embedding = nn.Embedding(vocabulary, 40)
        self.up, self.down = nn.Linear(40, 70), nn.Linear(70, 40, bias=False)
        self.requires_grad_(False)
        self.adapters = nn.ModuleList(nn.Linear(40, 40) for _ in range(2))
        self.to(dtype)

    def forward(self, tokens):
        x = self.adapters[0](self.embedding(tokens))
        x = self.down(self.up(x).tanh()) * self.down.weight.sum(1)
        return nn.functional.linear(self.adapters[1](x), self.embedding.weight)


def save_weights(quantize, stored=torch.bfloat16, dtype=torch.float32, vocabulary=45):
    """Returns a model with the values that the workers should use."""
    state = Adapted(stored, vocabulary).state_dict()
    save_file(state, FILE)
    if quantize:
        for name, each in (("embedding.weight", "int8"), ("up.weight", quantize), ("down.weight", quantize)):
            state[name] = round_to_format(state[name], each)
    model = Adapted(dtype, vocabulary)
    model.load_state_dict(state)
    return model


def trainer_for(quantize, dtype=torch.float32, vocabulary=45, **options):
    model = on_meta(Adapted, dtype, vocabulary)
    options = {"weights": FILE, "parallel": {"workers": 1}} | options
    return millrace.Trainer(model, sgd(model), loss=token_loss, quantize=quantize, **options)


def assert_trains_on_decoded_weights(quantize, stored, dtype, options):
    expected = save_weights(quantize, stored, dtype)
    losses = train_eagerly(expected, sgd(expected), token_loss, BATCHES)
    rounds = dtype == torch.bfloat16 or "precision" in options.get("train", {})
    tolerance = 2 * torch.finfo(torch.bfloat16).eps if rounds else 1e-5
    with trainer_for(quantize, dtype, **options) as trainer:
        assert [trainer.step(batch) for batch in BATCHES] == pytest.approx(losses, rel=tolerance)
        assert trainer.verify(BATCHES[0])
