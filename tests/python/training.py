"""Trains a model with Millrace and with plain PyTorch, for comparison."""

import copy
import itertools
import os

import pytest
import torch
from torch import nn

import millrace

TWO_STAGES = {"workers": 2, "stages": 2, "microbatches": 2, "schedule": "1f1b"}
DATA_PARALLEL = {"workers": 2, "plan": "data-parallel"}
TWO_BY_TWO = {"workers": 4, "stages": 2, "replicas": 2, "microbatches": 2, "schedule": "zb-h1"}
LAYOUTS = {"two-stages": TWO_STAGES, "data-parallel": DATA_PARALLEL, "two-by-two": TWO_BY_TWO}

FULL = os.environ.get("MILLRACE_FULL") == "1"
only_with_full = pytest.mark.skipif(not FULL, reason="runs with --full")


def combinations(is_full, *axes):
    """All combinations of the axes' values, or else the fewest that have each value once."""
    if is_full:
        return list(itertools.product(*axes))
    return list(itertools.islice(zip(*map(itertools.cycle, axes), strict=False), max(map(len, axes))))


class TiedModel(nn.Module):
    """A small language model in float64 whose head is its embedding."""

    def __init__(self, width=6, vocabulary=11):
        super().__init__()
        torch.manual_seed(0)
        self.embedding = nn.Embedding(vocabulary, width)
        self.blocks = nn.ModuleList(nn.Sequential(nn.Linear(width, width), nn.Tanh()) for _ in range(3))
        self.head = nn.Linear(width, vocabulary)
        self.head.weight = self.embedding.weight
        self.double()

    def forward(self, tokens):
        x = self.embedding(tokens)
        for block in self.blocks:
            x = x + block(x)
        return self.head(x)


def token_loss(logits, labels):
    return nn.functional.cross_entropy(logits.flatten(0, 1), labels.flatten())


def token_batch(samples, length, seed):
    generator = torch.Generator().manual_seed(seed)
    tokens, labels = torch.randint(11, (2, samples, length), generator=generator)
    labels[1:, 0] = -100
    labels[1:2] = -100
    return tokens, labels


TOKEN_BATCHES = [token_batch(8, 5, 0), token_batch(3, 7, 1), token_batch(5, 4, 2), token_batch(1, 2, 3)]


def mlp():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 8), nn.Tanh(), nn.Linear(8, 3)).double()


def on_meta(make, *args):
    with torch.device("meta"):
        return make(*args)


def points(count, seed=0):
    generator = torch.Generator().manual_seed(seed)
    inputs = torch.randn(count, 4, generator=generator, dtype=torch.float64)
    return inputs, torch.randint(3, (count,), generator=generator)


def sgd(model):
    return torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)


def eager_loss(model, loss, batch):
    if loss is None:
        return model(**batch).loss
    inputs, target = batch
    if isinstance(inputs, dict):
        return loss(model(**inputs), target)
    return loss(model(*inputs) if isinstance(inputs, tuple) else model(inputs), target)


def train_eagerly(model, optimizer, loss, batches, scheduler=None, clip_norm=None):
    losses = []
    for batch in batches:
        optimizer.zero_grad()
        value = eager_loss(model, loss, batch)
        value.backward()
        if clip_norm:  # clip_grad_norm_ adds 1e-6 to the norm
            gradients = [p.grad for p in model.parameters() if p.grad is not None]
            factor = min(1.0, clip_norm / float(torch.nn.utils.get_total_norm(gradients)))
            for gradient in gradients:
                gradient.mul_(factor)
        optimizer.step()
        if scheduler:
            scheduler.step()
        losses.append(value.item())
    return losses


def flat(model):
    return torch.cat([tensor.flatten().double() for tensor in model.state_dict().values()])


def assert_same_weights(model, expected, tolerance=1e-8):
    assert (flat(model) - flat(expected)).abs().max() <= tolerance


def assert_steps_match(model, loss, batches, make_optimizer=sgd, make_scheduler=lambda _: None, **options):
    """In float64."""
    expected = copy.deepcopy(model)
    optimizer = make_optimizer(expected)
    clip_norm = options.get("train", {}).get("clip_norm")
    losses = train_eagerly(expected, optimizer, loss, batches, make_scheduler(optimizer), clip_norm)
    optimizer = make_optimizer(model)
    scheduler = make_scheduler(optimizer)
    with millrace.Trainer(model, optimizer, loss=loss, lr_scheduler=scheduler, **options) as trainer:
        found = [trainer.step(batch) for batch in batches]
    torch.testing.assert_close(found, losses, rtol=0, atol=1e-8)
    assert_same_weights(model, expected)
