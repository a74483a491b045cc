"""Seeded random sequences of actions give the same values on a plain and on a parallelized module.

`MILLRACE_SCRIPTS=2000` runs that many, and `MILLRACE_SCRIPTS=40:60` a range of them.
"""

import copy
import os
import pickle
import random
import sys

import pytest
import torch
from parallelizing import LAYOUTS, STRICT, assert_same_script, randn
from torch import nn
from torch.nn import functional as F
from torch.utils.checkpoint import checkpoint

GAIN = 1.0


def activation(x):
    return F.softsign(GAIN * x).tanh()


class Model(nn.Module):
    def __init__(self, normalizes):
        super().__init__()
        self.embedding, self.first, self.adapter = nn.Embedding(7, 5), nn.Linear(4, 5), nn.Linear(5, 5)
        self.norm = nn.BatchNorm1d(5) if normalizes else nn.LayerNorm(5)
        self.head, self.unused = nn.Linear(5, 7), nn.Linear(2, 2)
        self.head.weight = self.embedding.weight
        self.dropout = nn.Dropout(0.0)
        self.scale, self.adapts, self.returns_views = 1.0, False, False

    def forward(self, tokens, x):
        hidden = self.dropout(self.norm(activation(self.embedding(tokens) + self.first(x))))
        hidden = hidden + self.adapter(hidden) if self.adapts else hidden
        logits = self.head(hidden * self.scale + self.training)
        if self.returns_views:
            return logits, logits[:, 0], x[:, 1:], logits.t().contiguous().t()
        return F.cross_entropy(logits, tokens), logits


class Actions:
    """Each public method yields what it observes. Edits stay until the script ends, over all of its runs."""

    def __init__(self, make_model, wrap, patch, seed):
        self._make_model, self._wrap, self._patch = make_model, wrap, patch
        self.random = random.Random(seed)
        self._start()

    def _start(self, state=None):
        self.model = self._make_model()
        self.model.load_state_dict(state or self.model.state_dict())
        self.aliases, self.apart = self.model.state_dict(), copy.deepcopy(self.model.state_dict())
        self._wrap(self.model)
        self.optimizer = torch.optim.SGD(self.model.parameters(), 0.01, momentum=0.5)

    def _batch(self):
        size = self.random.randint(3, 9)
        return torch.randint(7, (size,)), randn(size, 4).requires_grad_()

    def _loss(self, batch=None):
        loss, logits = self.model(*(batch or self._batch()))
        return self.random.choice([loss, 0.3 * loss, logits.sin().mean(), loss + logits.cos().mean()])

    def _parameter(self):
        return self.random.choice(list(self.model.parameters()))

    def backward(self):
        self._loss(batch := self._batch()).backward()
        yield batch[1].grad

    def two_calls_and_one_without_backward(self):
        first, second, third = self._loss(), self._loss(), self._loss()
        (first * third).backward()
        yield second

    def retain_graph(self):
        loss = self._loss()
        yield from torch.autograd.grad(loss, self.model.head.bias, retain_graph=True)
        loss.backward()

    def step(self):
        yield nn.utils.clip_grad_norm_(self.model.parameters(), 1.0)
        self.optimizer.step()
        self.optimizer.zero_grad(set_to_none=self.random.random() < 0.5)

    def write_weights(self):
        self._parameter().data.clamp_(-0.4, 0.4)
        parameter = self._parameter()
        parameter.data = randn(*reversed(parameter.shape)).t()
        self.model.load_state_dict({"first.bias": randn(5)}, strict=False)
        yield self._loss()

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
            loss = self._loss()
        yield from (loss, loss.requires_grad)

    def copies(self):
        for other in (copy.deepcopy(self.model), pickle.loads(pickle.dumps(self.model))):
            other.first.bias.data.add_(1)
            yield from other(*self._batch())

    def hooks_of_the_model_and_a_parameter(self):
        with (
            self.model.register_forward_hook(lambda module, inputs, output: (output[0], 2 * output[1])),
            self.model.head.bias.register_hook(torch.neg),
        ):
            yield from self.backward()

    def bad_batch(self):
        tokens, x = self._batch()
        with pytest.raises(IndexError):
            self.model(torch.cat([tokens[1:], torch.tensor([7])]), x)
        with pytest.raises(RuntimeError, match="shapes"):
            self.model(tokens, x[:, :3])
        yield from self.backward()

    def edit(self):
        number = self.random.uniform(0.5, 2)
        edit = self.random.choice(
            [
                (sys.modules[__name__], "GAIN", number),
                (activation, "__code__", (lambda x: F.softsign(x + GAIN).tanh()).__code__),
                (F, "softsign", lambda x: (number * x).sin()),
                (torch.Tensor, "tanh", lambda x: (number * x).sigmoid()),
            ]
        )
        self._patch.setattr(*edit)
        yield from self.backward()

    def next_run(self):
        """Starts anew from the saved weights, with the same cache, and often with edited code."""
        self._start(copy.deepcopy(self.model.state_dict()))
        yield from self.random.choice([self.edit, self.backward])()

    def freeze_before_backward(self):
        first, second = self._loss(), self._loss()
        first.backward()
        frozen = self.random.choice([self.model.first, self.model.embedding]).requires_grad_(False)
        second.backward()
        frozen.requires_grad_()
        yield second

    def seeded_noise(self):
        weight, seed = self._parameter(), self.random.randrange(100)
        for sign in (1, -1):
            torch.manual_seed(seed)
            weight.data.add_(torch.randn_like(weight), alpha=0.1 * sign)
            with torch.no_grad():
                yield self._loss()

    def _from_state(self, state, batch):
        with torch.random.fork_rng(devices=[]):
            torch.set_rng_state(state)
            return self.model(*batch)[1]

    def repeated_masks(self):
        """The masks are not PyTorch's, so this observes only that a pass within `backward` repeats them."""
        saved, batch, state = copy.deepcopy(self.model.state_dict()), self._batch(), torch.get_rng_state()
        self.model.dropout.p, repeats = 0.5, []
        with torch.no_grad():
            first = self._from_state(state, batch).requires_grad_()
        first.register_hook(lambda _: repeats.append(torch.enable_grad()(self._from_state)(state, batch)))
        first.sum().backward()
        self.model.dropout.p = 0.0
        self.model.load_state_dict(saved)
        yield first - repeats[0]

    def nested_pass(self):
        batch = self._batch()
        with torch.no_grad():
            logits = self.model(*batch)[1].requires_grad_()

        @torch.enable_grad()
        def again(gradient):
            self.model(*batch)[1].backward(gradient)

        logits.register_hook(again)
        logits.sin().mean().backward()
        yield batch[1].grad

    def checkpointed_call(self):
        batch, is_reentrant = self._batch(), self.random.random() < 0.5
        checkpoint(lambda *inputs: self.model(*inputs)[0], *batch, use_reentrant=is_reentrant).backward()
        yield batch[1].grad

    def aliased_outputs(self):
        tokens, x = self._batch()
        self.model.returns_views = True
        with torch.no_grad():
            outputs = self.model(tokens, x)
            outputs[0].div_(2), outputs[2].add_(1)
        self.model.returns_views = False
        yield from (*outputs, x, [each.stride() for each in outputs])

    def aliased_weights(self):
        self.aliases["first.bias"].mul_(0.9)
        self.apart["first.weight"].add_(1)
        yield from self.backward()
        yield from (*self.aliases.values(), *self.apart.values())

    def outputs_read_after_a_step(self):
        loss, logits = self.model(*self._batch())
        loss.backward()
        yield from self.step()
        yield logits

    def caught_error(self):
        loss = self._loss()
        loss.backward()
        with pytest.raises(RuntimeError, match="second time"):
            loss.backward()
        loss = self._loss()
        with torch.no_grad():
            self.model.head.weight.mul_(0.9)
        with pytest.raises(RuntimeError, match="inplace"):
            torch.autograd.grad(loss, self.model.first.bias)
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
        (gradient,) = torch.autograd.grad(self._loss(batch := self._batch()), batch[1], create_graph=True)
        gradient.square().sum().backward()
        yield batch[1].grad

    def autocast(self):
        with torch.autocast("cpu"):
            yield from self.backward()


SCRIPTS = os.environ.get("MILLRACE_SCRIPTS", "200" if os.environ.get("MILLRACE_FULL") == "1" else "6")
SEEDS = range(*map(int, SCRIPTS.split(":")))
LENGTH = 6
pytestmark = pytest.mark.filterwarnings("ignore:millrace.*(runs in Python|the hosts take turns)")


def run_script(seed, place, length=None):
    """Runs `length` random actions, or else each action once."""
    chance = random.Random(f"settings {seed}")
    kind, normalizes = chance.choice([Actions, Actions, ActionsInPython]), chance.random() < 0.4
    names = [name for name in dir(kind) if name[0] != "_"]
    names = chance.choices(names, k=length) if length else chance.sample(names, len(names))
    # A named layout divides batch norm's batch.
    layout = None if normalizes else chance.choice(list(LAYOUTS.values()))
    options = {"processes": 2} if place == "processes" else {}
    if place == "hosts":
        options = {"hosts": ["localhost"] * (2 if layout else chance.choice([2, 3]))}
    print(place, layout, normalizes, options, *names)

    def script(wrap):
        with pytest.MonkeyPatch.context() as patch:
            actions = kind(lambda: Model(normalizes).double(), wrap, patch, seed)
            for name in ("backward", *names):
                torch.manual_seed(actions.random.randrange(1 << 30))
                yield from getattr(actions, name)()
                yield from actions.model.state_dict().values()
                yield from (each.grad for each in actions.model.parameters())

    return assert_same_script(script, layout, STRICT if kind is Actions else None, **options)


@pytest.mark.parametrize("place", ["threads", "processes", "hosts"])
def test_every_action(place):
    explanations = run_script(len(place), place)
    assert place != "hosts" or all(each.stages * each.replicas >= 2 for each in explanations)


@pytest.mark.parametrize("seed", SEEDS)
def test_random_script(seed):
    run_script(seed, {18: "processes", 19: "hosts"}.get(seed % 20, "threads"), LENGTH)
