"""Seeded random sequences of actions give the same values on a plain and on a parallelized module."""

import copy
import os
import pickle
import random

import pytest
import torch
from parallelizing import LAYOUTS, STRICT, assert_same_script, randn
from torch import nn
from torch.nn import functional as F


class Model(nn.Module):
    def __init__(self, normalizes):
        super().__init__()
        self.embedding, self.first, self.adapter = nn.Embedding(7, 5), nn.Linear(4, 5), nn.Linear(5, 5)
        self.norm = nn.BatchNorm1d(5) if normalizes else nn.LayerNorm(5)
        self.head, self.unused = nn.Linear(5, 7), nn.Linear(2, 2)
        self.head.weight = self.embedding.weight
        self.scale, self.adapts = 1.0, False

    def forward(self, tokens, x):
        hidden = self.norm((self.embedding(tokens) + self.first(x)).tanh())
        hidden = hidden + self.adapter(hidden) if self.adapts else hidden
        logits = self.head(hidden * self.scale + self.training)
        return F.cross_entropy(logits, tokens), logits


class Actions:
    """Each yields what it observes."""

    def __init__(self, model, seed):
        self.model, self.random = model, random.Random(seed)
        self.optimizer = torch.optim.SGD(model.parameters(), 0.01, momentum=0.5)

    def batch(self):
        size = self.random.randint(3, 9)
        return torch.randint(7, (size,)), randn(size, 4).requires_grad_()

    def loss(self, batch=None):
        loss, logits = self.model(*(batch or self.batch()))
        return self.random.choice([loss, 0.3 * loss, logits.sin().mean(), loss + logits.cos().mean()])

    def parameter(self):
        return self.random.choice(list(self.model.parameters()))

    def backward(self):
        self.loss(batch := self.batch()).backward()
        yield batch[1].grad

    def two_calls_and_one_without_backward(self):
        first, second, third = self.loss(), self.loss(), self.loss()
        (first * third).backward()
        yield second

    def retain_graph(self):
        loss = self.loss()
        yield from torch.autograd.grad(loss, self.model.head.bias, retain_graph=True)
        loss.backward()

    def step(self):
        yield nn.utils.clip_grad_norm_(self.model.parameters(), 1.0)
        self.optimizer.step()
        self.optimizer.zero_grad(set_to_none=self.random.random() < 0.5)

    def write_weights(self):
        self.parameter().data.clamp_(-0.4, 0.4)
        parameter = self.parameter()
        parameter.data = randn(*reversed(parameter.shape)).t()
        self.model.load_state_dict({"first.bias": randn(5)}, strict=False)
        yield self.loss()

    def switch(self):
        model = self.model
        owner, name = self.random.choice(
            [(model, "adapts"), (model, "scale"), (model.first.weight, "requires_grad")]
        )
        setattr(owner, name, 3 - model.scale if name == "scale" else not getattr(owner, name))
        model.train(self.random.random() < 0.7)
        yield from self.backward()

    def no_grad(self):
        with self.random.choice([torch.no_grad, torch.inference_mode])():
            loss = self.loss()
        yield from (loss, loss.requires_grad)

    def copies(self):
        for other in (copy.deepcopy(self.model), pickle.loads(pickle.dumps(self.model))):
            other.first.bias.data.add_(1)
            yield from other(*self.batch())

    def hooks_of_the_model_and_a_parameter(self):
        with (
            self.model.register_forward_hook(lambda module, inputs, output: (output[0], 2 * output[1])),
            self.model.head.bias.register_hook(torch.neg),
        ):
            yield from self.backward()

    def bad_batch(self):
        tokens, x = self.batch()
        with pytest.raises(IndexError):
            self.model(torch.cat([tokens[1:], torch.tensor([7])]), x)
        with pytest.raises(RuntimeError, match="shapes"):
            self.model(tokens, x[:, :3])
        yield from self.backward()


class ActionsInPython(Actions):
    def hooks_of_a_submodule(self):
        seen = []
        with (
            self.model.first.register_forward_hook(lambda module, inputs, output: seen.append(output)),
            self.model.head.register_full_backward_hook(lambda module, inputs, outputs: seen.extend(outputs)),
        ):
            yield from self.backward()
        yield from seen

    def create_graph(self):
        (gradient,) = torch.autograd.grad(self.loss(batch := self.batch()), batch[1], create_graph=True)
        gradient.square().sum().backward()
        yield batch[1].grad

    def autocast(self):
        with torch.autocast("cpu"):
            yield from self.backward()


SEEDS = range(18 if os.environ.get("MILLRACE_FULL") == "1" else 2)
pytestmark = pytest.mark.filterwarnings("ignore:millrace.*runs in Python")


def run_sequence(seed, layout, normalizes, **options):
    kind = (Actions, ActionsInPython)[seed % 2]
    names = [name for name in dir(kind) if name[0] != "_" and name not in ("batch", "loss", "parameter")]

    def script(wrap):
        model = wrap(Model(normalizes).double())
        actions = kind(model, seed)
        for name in actions.random.sample(2 * names, 2 * len(names)):
            yield from getattr(actions, name)()
            yield from (*model.state_dict().values(), *(p.grad for p in model.parameters()))

    return assert_same_script(script, layout, STRICT if kind is Actions else None, **options)


@pytest.mark.parametrize("seed", SEEDS)
def test_sequence(seed):
    layout = list(LAYOUTS.values())[-seed % 3]
    run_sequence(seed, layout, layout is None, processes=2 if seed in (6, 11) else 1)


@pytest.mark.filterwarnings("ignore:millrace.*the hosts take turns")
@pytest.mark.parametrize("seed", SEEDS)
def test_sequence_on_hosts(seed):
    (explanation,) = run_sequence(seed, None, seed % 3 == 1, hosts=["localhost"] * (2 + seed // 2 % 2))
    assert explanation.stages >= 2
