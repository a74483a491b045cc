"""Fused layers of converted models, against eager PyTorch."""

import copy

import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy
from training import (
    DATA_PARALLEL,
    TOKEN_BATCHES,
    TiedModel,
    assert_same_weights,
    assert_steps_match,
    flat,
    only_with_full,
    sgd,
    token_loss,
    train_eagerly,
)

import millrace

FUSED = {"fusion": {"layers": [".."], "wavefront_steps": 2}}
FLOAT32 = 1e-6  # a few roundings of weights below 1


class Recurrent(nn.Module):
    """Gradients enter at inner layers' final states, and leave through the initial ones."""

    def __init__(self, **options):
        super().__init__()
        torch.manual_seed(0)
        self.start = nn.Linear(5, 7)
        self.lstm = nn.LSTM(5, 7, 3, batch_first=True, **options)
        self.head = nn.Linear(7, 3)

    def forward(self, x):
        start = self.start(x[:, 0]).expand(6 if self.lstm.bidirectional else 3, -1, -1).contiguous()
        y, (h, c) = self.lstm(x, (start.tanh(), start))
        return self.head(y[:, :, :7].mean(1) + h[0] + c[1])


def sequences(length):
    generator = torch.Generator().manual_seed(length)
    return torch.randn(4, length, 5, generator=generator), torch.randint(3, (4,), generator=generator)


BATCHES = [sequences(9), sequences(6)]


def trainer_of(model, train):
    parallel = {"workers": 1, "threads": 2}
    return millrace.Trainer(model, sgd(model), loss=cross_entropy, parallel=parallel, train=train)


def test_tied_weights_in_one_layer():
    assert_steps_match(TiedModel(), token_loss, TOKEN_BATCHES, parallel=DATA_PARALLEL, train=FUSED)


@pytest.mark.parametrize(
    "options",
    [{}, *(pytest.param(each, marks=only_with_full) for each in ({"bias": False}, {"bidirectional": True}))],
)
def test_an_lstm_trains_and_predicts_as_in_pytorch(options):
    model = Recurrent(**options)
    expected = copy.deepcopy(model)
    train_eagerly(expected, sgd(expected), cross_entropy, BATCHES)
    inputs = BATCHES[0][0]
    with trainer_of(model, FUSED) as trainer:
        assert len(trainer.plan(BATCHES[0]).stages[0]["layers"]) == 1
        trainer.fit(BATCHES)
        torch.testing.assert_close(trainer.predict(inputs), expected(inputs).detach())
    assert_same_weights(model, expected, FLOAT32)


def test_dropout_between_lstm_layers_keeps_its_masks():
    def trained(train):
        model = Recurrent(dropout=0.4)
        with trainer_of(model, train) as trainer:
            trainer.fit(BATCHES)
        return flat(model)

    torch.testing.assert_close(trained(FUSED), trained({}), rtol=0, atol=FLOAT32)
