"""Each entry point that docs/methods.md names trains a PyTorch model with that paper's method."""

import pytest
import torch
from method_index import ENTRY_POINTS, KEYS, NEED_HOSTS
from torch import nn
from torch.nn.functional import cross_entropy

import millrace


class Tagger(nn.Module):
    """Takes padded sequences, as balancing needs."""

    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Embedding(3, 16), nn.Linear(16, 16), nn.Tanh(), nn.Linear(16, 3))

    def forward(self, input_ids, attention_mask, labels):
        scores = self.layers(input_ids) * attention_mask.unsqueeze(-1)
        return cross_entropy(scores.flatten(0, 1), labels.flatten())


def classifier():
    torch.manual_seed(0)
    hidden = [layer for _ in range(8) for layer in (nn.Linear(16, 16), nn.LayerNorm(16), nn.Tanh())]
    inputs = torch.randn(16, 16)
    return nn.Sequential(*hidden, nn.Linear(16, 3)), inputs, inputs[:, :3].argmax(1)


def optimizers(model, name):
    if name != "muon":
        kinds = {"sgd": torch.optim.SGD, "adam": torch.optim.Adam, "adamw": torch.optim.AdamW}
        return kinds[name](model.parameters(), lr=0.01)
    matrices, others = ([p for p in model.parameters() if p.ndim == ndim] for ndim in (2, 1))
    return [torch.optim.Muon(matrices, lr=0.01), torch.optim.AdamW(others, lr=0.01)]


@pytest.mark.parametrize("paper", [paper for paper in KEYS if paper != "DFLOP"])
def test_trainer_lowers_the_loss(paper):
    model, inputs, target = classifier()
    before = cross_entropy(model(inputs), target).item()
    train = dict(KEYS[paper]["train"])
    optimizer = optimizers(model, train.pop("optimizer", "sgd"))
    tables = {"parallel": KEYS[paper]["parallel"], "train": train | {"fallback": "error"}}
    with millrace.Trainer(model, optimizer, loss=cross_entropy, **tables) as trainer:
        trainer.fit([(inputs, target)] * 24)
    assert cross_entropy(model(inputs), target).item() < before


def test_trainer_balances_padded_batches():
    torch.manual_seed(0)
    model, tokens = Tagger(), torch.randint(3, (8, 8))
    mask = (torch.arange(8) <= torch.arange(8).unsqueeze(1)).long()
    batch = {"input_ids": tokens, "attention_mask": mask, "labels": tokens.masked_fill(mask == 0, -100)}
    before = model(**batch).item()
    with millrace.Trainer(model, optimizers(model, "sgd"), **KEYS["DFLOP"]) as trainer:
        trainer.fit([batch] * 4)
    assert model(**batch).item() < before


ONE_PROCESS = [paper for paper in KEYS if "rule" not in KEYS[paper]["parallel"]]


@pytest.mark.parametrize("paper", [paper for paper in ONE_PROCESS if "`parallelize`" in ENTRY_POINTS[paper]])
def test_parallelize_lowers_the_loss(paper):
    """test_parallelize_rules.py trains with the exchange rules."""
    model, inputs, target = classifier()
    before = cross_entropy(model(inputs), target).item()
    train = KEYS[paper]["train"] | {"fallback": "error"}
    hosts = ["localhost"] * 2 if paper in NEED_HOSTS else None
    model = millrace.parallelize(model, parallel=KEYS[paper]["parallel"], train=train, hosts=hosts)
    optimizer = optimizers(model, "sgd")
    for _ in range(8):
        optimizer.zero_grad()
        loss = cross_entropy(model(inputs), target)
        loss.backward()
        optimizer.step()
    assert loss.item() < before
