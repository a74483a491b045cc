"""A trace copies the nodes of a block for later equal ones, and only for those."""

import contextvars

import pytest
import torch
from parallelizing import STAGES, assert_ran_on, assert_same_script, descend, randn
from torch import nn

import millrace
from millrace._convert import cache
from millrace._convert.calls.tracing import CallTask
from millrace._convert.capture.recorder import Recorder

DEPTH = 4


class Block(nn.Module):
    def __init__(self, function, **attributes):
        super().__init__()
        self.linear, self.function = nn.Linear(4, 4), function
        vars(self).update(attributes)

    def forward(self, x, *others):
        return self.function(self, x, *others)


class Stack(nn.Module):
    def __init__(self, blocks, call):
        super().__init__()
        self.blocks, self.call = nn.ModuleList(blocks), call
        self.double()

    def forward(self, x):
        for index, block in enumerate(self.blocks):
            x = self.call(block, x, index)
        return x


def plain(block, x, index):
    return block(x)


def residual(block, x):
    return x + block.linear(x).tanh()


def scaled(block, x):
    return x + block.scale * block.linear(x).tanh()


def stack(function=residual, call=plain, attributes=lambda index: {}):
    return Stack([Block(function, **attributes(index)) for index in range(DEPTH)], call)


@pytest.fixture
def traces(monkeypatch, isolated):
    """Lists each trace's key and number of recorded operators, with copying and without."""
    found, original = [], CallTask.trace

    def trace(task, shapes, hints):
        wanted, results = task.reuses_blocks, []
        for task.reuses_blocks in (wanted, False):
            with monkeypatch.context() as patches:
                recorded, record = [], Recorder._record
                patches.setattr(Recorder, "_record", lambda *args: recorded.append(0) or record(*args))  # noqa: B023
                results.append((original(task, shapes, hints), len(recorded)))
        task.reuses_blocks = wanted
        found.append([(cache.key(task, each, None), count) for each, count in results])
        return results[0][0]

    monkeypatch.setattr(CallTask, "trace", trace)
    return found


def assert_trains_as_in_pytorch(make_model):
    def script(wrap):
        model = wrap(make_model())
        for _ in range(2):
            yield descend(model, model(randn(6, 5, 4)).square().mean())

    (explanation,) = assert_same_script(script)
    assert_ran_on(explanation, STAGES)


EQUAL = {
    "residual": stack,
    "equal attributes": lambda: stack(scaled, attributes=lambda index: {"scale": 0.5, "unread": index}),
    "the caller writes into the result": lambda: stack(
        lambda block, x: block.linear(x).transpose(0, 1), lambda block, x, _: block(x).mul_(2).transpose(0, 1)
    ),
    "several results": lambda: stack(
        lambda block, x: (block.linear(x), None, [x.sum(-1, keepdim=True)]),
        lambda block, x, _: (out := block(x))[0] * out[2][0].tanh(),
    ),
    "one block in a loop": lambda: Stack([Block(residual)] * DEPTH, plain),
}


@pytest.mark.parametrize("case", EQUAL)
def test_equal_blocks_give_the_same_trace_with_fewer_recorded_operators(case, traces):
    assert_trains_as_in_pytorch(EQUAL[case])
    (((copied_key, copied), (full_key, full)),) = traces
    assert copied_key == full_key
    assert copied < full


def test_copied_blocks_draw_numbers_of_their_own(traces):
    model = stack(lambda block, x: x + nn.functional.dropout(block.linear(x), 0.5))
    millrace.parallelize(model, parallel=STAGES, train={"fallback": "error"})(randn(6, 5, 4))
    (((copied_key, copied), (full_key, full)),) = traces
    assert copied_key == full_key
    assert copied < full


current = contextvars.ContextVar("current", default=0)
level = [0]


class Settings:
    def __init__(self):
        self.index = 0


def with_context(block, x, index):
    token = current.set(index)
    try:
        return block(x)
    finally:
        current.reset(token)


def with_shared_object(block, x, index):
    block.settings.index = index
    x = block(x)
    block.settings.index = 0
    return x


def with_shared_list(block, x, index):
    level[0] = index
    x = block(x)
    level[0] = 0
    return x


def collect(block, x):
    block.terms.append(block.linear(x))
    return x.tanh()


def frozen_in_turn():
    model = stack()
    model.blocks[2].requires_grad_(False)
    return model


def shared_settings():
    settings = Settings()
    return stack(
        lambda b, x: b.linear(x) * (1 + b.settings.index),
        with_shared_object,
        lambda _: {"settings": settings},
    )


DIFFERENT = {
    "an attribute": lambda: stack(scaled, attributes=lambda index: {"scale": index // 2}),
    "an item of a dict": lambda: stack(
        lambda b, x: b.linear(x) * b.table["a"][0], attributes=lambda index: {"table": {"a": [1 + index]}}
    ),
    "a tensor attribute": lambda: stack(
        lambda b, x: b.linear(x) * b.gain, attributes=lambda index: {"gain": randn(4)}
    ),
    "an argument": lambda: stack(lambda b, x, index: b.linear(x) + index, lambda b, x, index: b(x, index)),
    "the gradient mode": lambda: stack(
        call=lambda b, x, i: x + torch.set_grad_enabled(i != 2)(b.__call__)(x)
    ),
    "a frozen block": frozen_in_turn,
    "a context variable": lambda: stack(lambda b, x: b.linear(x) + current.get(), with_context),
    "a shared object": shared_settings,
    "a global list": lambda: stack(lambda b, x: b.linear(x) + level[0], with_shared_list),
    "a write into the argument": lambda: stack(
        lambda b, x: b.linear(x.mul_(0.5)), lambda b, x, _: b(y := x + 1) + y
    ),
    "a list that the caller empties": lambda: stack(
        collect, lambda b, x, _: b(x) + b.terms.pop(), lambda _: {"terms": []}
    ),
}


@pytest.mark.parametrize("case", DIFFERENT)
def test_blocks_that_differ_or_have_effects_are_not_copied(case, traces):
    assert_trains_as_in_pytorch(DIFFERENT[case])
    assert all(copied_key == full_key for (copied_key, _), (full_key, _) in traces)


def test_an_attribute_of_a_copied_block_is_guarded():
    def script(wrap):
        model = wrap(stack(scaled, attributes=lambda _: {"scale": 0.5}))
        for scale in (0.5, 2.0):
            model.blocks[-1].scale = scale
            yield descend(model, model(randn(6, 4)).square().mean())

    assert_same_script(script)


def test_a_difference_that_no_guard_sees_is_found_by_the_check(isolated):
    assert_trains_as_in_pytorch(
        lambda: stack(lambda b, x: b.linear(x) * vars(b)["hidden"], attributes=lambda i: {"hidden": 1 + i})
    )
