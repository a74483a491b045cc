"""What a forward pass reads and changes beside its arguments, and the order of its samples."""

import collections
import dataclasses
import gc
import itertools
import threading
import types
import weakref

import pytest
import torch
from parallelizing import STAGES, Net, assert_ran_on, assert_same_script, descend, mlp, randn
from torch import nn
from torch.nn import functional as F

import millrace


def test_settings_in_any_kind_of_object():
    def script(wrap):
        class Model(Net):
            pass

        slots = dataclasses.make_dataclass("Slots", ["factor"], slots=True)(1)
        holders = [type("Settings", (), {}), types.ModuleType("settings"), slots, threading.local()]
        holders += [collections.UserDict(), torch.ones(1)]
        table, number = {"factor": 1}, torch.ones(())

        def forward(self, x, table=table):
            factors = [holder.factor for holder in (*self.holders, type(self))]
            return self.b(self.a(x)) * sum([*factors, table["factor"], number.item()])

        for holder in (*holders, Model):
            holder.factor = 1
        model = wrap(Model(forward, holders=holders))
        for holder in (*holders, Model):
            yield model(randn(4, 4))
            holder.factor = 2
        yield model(randn(4, 4))
        table["factor"] = 2
        yield model(randn(4, 4))
        number.data.fill_(2)
        yield model(randn(4, 4))

    assert_same_script(script)


def test_a_setting_that_the_first_call_decides():
    class Config:
        def __init__(self):
            self.kind = None

    def forward(self, x):
        self.config.kind = self.config.kind or x.dim()
        return self.b(self.a(x)) * self.config.kind

    def script(wrap):
        model = wrap(Net(forward, config=Config()))
        yield from (model(randn(4, 4)), model.config.kind, model(randn(4, 5, 4)))

    assert_same_script(script)


def _count(self, x):
    self.counter.calls += 1
    return x * self.counter.calls


EFFECTS = {
    "changes Counter.calls": _count,
    "iterator": lambda self, x: x * next(self.numbers),
    "sets PyTorch's generator": lambda self, x: torch.manual_seed(1) and x + torch.randn(3),
    "requires_grad": lambda self, x: self.c.requires_grad_(not self.c.bias.requires_grad) and x,
    "uses a tensor's grad": lambda self, x: x if self.b.bias.grad is None else x + self.b.bias.grad,
    "gradient of a result": lambda self, x: x.detach().requires_grad_(),
}


@pytest.mark.parametrize("reason", EFFECTS)
def test_side_effects_happen_once_per_call(reason):
    def script(wrap):
        effect, counter = EFFECTS[reason], type("Counter", (), {"calls": 0})
        model = wrap(
            Net(lambda self, x: effect(self, self.b(self.a(x))), counter=counter, numbers=itertools.count())
        )
        for _ in range(2):
            yield descend(model, model(randn(4, 4)).sum())
            yield model.c.bias.requires_grad

    with pytest.warns(UserWarning, match=reason):
        assert_same_script(script, train=None)


def test_buffers_are_assigned_or_written_as_the_module_does():
    def forward(self, x):
        output = self.b(self.a(x)) * self.queue.clone() + self.mean
        self.mean = output.detach().mean(0)
        return output

    def script(wrap):
        model, initial = wrap(Net(forward, mean=nn.Buffer(randn(3)), queue=nn.Buffer(randn(3)))), randn(3)
        for _ in range(2):
            model.mean = initial
            loss = (model(randn(6, 4)) * model(randn(6, 4))).sum()
            model.queue += 1
            yield from (descend(model, loss), initial)

    assert_ran_on(assert_same_script(script)[0], STAGES)


@pytest.mark.filterwarnings("ignore:millrace.*not divided")
@pytest.mark.parametrize(
    ("rearrange", "divides"),
    [
        (lambda y: torch.cat([y, 2 * y]), True),
        (lambda y: y.repeat_interleave(2, 0).repeat(3, 1), True),
        (lambda y: y.T.flatten() + y.flatten(), False),
        (lambda y: y.reshape(3, -1), False),
        (torch.tril, False),
    ],
)
def test_a_first_batch_of_equal_samples_hides_no_order(rearrange, divides):
    def script(wrap):
        model = wrap(
            Net(lambda self, tokens: rearrange(self.b(self.table(tokens))), table=nn.Embedding(8, 6))
        )
        with torch.no_grad():
            yield from (model(torch.zeros(8, dtype=torch.int64)), model(torch.arange(8)))

    assert (assert_same_script(script)[0].microbatches > 1) == divides


@pytest.mark.usefixtures("isolated")
def test_checks_of_values_raise_as_in_pytorch():
    def forward(self, batch):
        mean = self.b(self.a(F.one_hot(batch["label"], 4).double()))
        return torch.distributions.Normal(mean, batch["scale"]).log_prob(mean.sin())

    def script(wrap):
        model, batch = wrap(Net(forward)), {"label": torch.arange(6) % 4, "scale": randn(6, 3).abs()}
        yield model(batch | {"file": list("abcdef")})
        with pytest.raises(RuntimeError, match="smaller than num_classes"):
            model(batch | {"file": list("ghijkl"), "label": torch.arange(6)})
        with pytest.raises(ValueError, match="scale"):
            model(batch | {"file": list("mnopqr"), "scale": -batch["scale"]})

    assert assert_same_script(script)[0].conversions == 1


def test_a_clone_of_the_modules_dict_runs_itself():
    model, x = millrace.parallelize(mlp()), randn(4, 4)
    clone = nn.Sequential()
    clone.__dict__ = vars(model) | {"_modules": {"0": nn.Tanh()}}
    assert torch.equal(clone(x), x.tanh())


def test_neither_a_kept_loss_nor_a_stored_output_holds_memory():
    def forward(self, x):
        self.hidden = self.a(x)
        return self.b(self.hidden), self.c.weight.square()

    model, x = millrace.parallelize(Net(forward), parallel=STAGES), randn(4, 4)
    loss = descend(model, model(x)[0].sum())
    assert not loss.grad_fn.next_functions[0][0].call.leaves
    weight = weakref.ref(model.a.weight)
    del model, loss
    for _ in range(3):
        gc.collect()
    assert weight() is None
