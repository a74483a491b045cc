"""A model computes what its code says now, after an edit or a patch between two calls or two runs."""

import argparse
import cProfile
import enum
import functools
import gc
import json
import os
import pstats
import signal
import time
from pathlib import Path

import numpy as np
import pytest
import torch
import transformers
from parallelizing import STAGES, STRICT, Net, assert_same_script, descend, randn
from torch import nn
from torch.nn import functional as F

import millrace
from millrace._convert.calls import computation
from millrace._convert.calls.tracing import CallTask

pytestmark = pytest.mark.usefixtures("isolated")
IN_PYTHON = pytest.mark.filterwarnings("ignore:millrace.*in Python")
GAIN = 1.0


def net(middle, **attributes):
    return Net(lambda m, x: m.b(middle(m.a(x))), **attributes)


def step(model, shape=(6, 4)):
    return descend(model, model(randn(*shape)).square().mean())


def assert_edit_counts(make_model, edit, train=STRICT, call=step):
    """Edits between two calls, and starts the next run with the edit and a third one without it."""

    def script(wrap):
        model = wrap(make_model())
        yield call(model)
        with pytest.MonkeyPatch.context() as patch:
            edit(patch)
            yield call(model)
            yield call(wrap(make_model()))
        yield call(wrap(make_model()))

    return assert_same_script(script, train=train)


class Scale(enum.Enum):
    ONE = 1

    def apply(self, x):
        return x * GAIN


class Operand:
    def __rmatmul__(self, x):
        return x * GAIN

    def times(self, factor, x):
        return x * factor * GAIN

    twice = functools.partialmethod(times, 2)


class Reversal(torch.autograd.Function):
    @staticmethod
    def forward(ctx, x):
        return x.clone()

    @staticmethod
    def backward(ctx, gradient):
        return -GAIN * gradient


@functools.cache
def cached_gain():
    return GAIN


def activation(x):
    return x.tanh()


def set_gain(patch):
    patch.setitem(globals(), "GAIN", 2.0)


def patching(owner, name, value):
    return lambda patch: patch.setattr(owner, name, value)


def with_alpha(module, name):
    return 3.0 if name == "alpha" else object.__getattribute__(module, name)


OPERAND, OPTIONS = Operand(), argparse.Namespace(gain=1)
EDITS = {
    "an option": (lambda x: x * OPTIONS.gain, patching(OPTIONS, "gain", 3)),
    "a function's code": (activation, patching(activation, "__code__", (lambda x: x.sin()).__code__)),
    "a function of PyTorch": (lambda x: F.gelu(x), patching(F, "gelu", torch.sin)),
    "a function that a layer calls": (nn.GELU(), patching(F, "gelu", lambda x, approximate: x.sin())),
    "a layer's class": (nn.Tanh(), patching(nn.Tanh, "forward", lambda self, x: x.sin())),
    "how a layer's attributes are read": (nn.ELU(), patching(nn.ELU, "__getattribute__", with_alpha)),
    "how all modules' attributes are read": (nn.ELU(), patching(nn.Module, "__getattribute__", with_alpha)),
    "a method of Tensor": (activation, patching(torch.Tensor, "tanh", lambda x: x.sin())),
    "an operator of Tensor": (lambda x: -x, patching(torch.Tensor, "__neg__", lambda x: x.sin())),
    "an enum's method": (lambda x: Scale.ONE.apply(x), set_gain),
    "an operator of an object": (lambda x: x @ OPERAND, set_gain),
    "a partial method": (lambda x: OPERAND.twice(x), set_gain),
    "a backward pass": (Reversal.apply, set_gain),
    "the environment": (lambda x: x * int(os.getenv("GAIN", "1")), lambda patch: patch.setenv("GAIN", "2")),
}


@pytest.mark.parametrize("case", EDITS)
def test_an_edit_counts_and_the_model_stays_on_the_workers(case):
    middle, edit = EDITS[case]
    assert all(each.native_share == 1 for each in assert_edit_counts(lambda: net(middle), edit))


def test_a_cached_function_is_called_again_once_its_cache_is_cleared():
    def script(wrap):
        cached_gain.cache_clear()
        model = wrap(net(lambda x: x * cached_gain()))
        yield step(model)
        with pytest.MonkeyPatch.context() as patch:
            set_gain(patch)
            cached_gain.cache_clear()
            yield step(model)

    assert_same_script(script)


def attention(module, query, key, value, mask, factor=1, **options):
    return (factor * GAIN * F.scaled_dot_product_attention(query, key, value)).transpose(1, 2), None


def small_llama():
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 2, "num_attention_heads": 2}
    config = transformers.LlamaConfig(vocab_size=20, initializer_range=0.5, use_cache=False, **sizes)
    return transformers.AutoModelForCausalLM.from_config(config, attn_implementation="edited")


def test_code_that_a_library_calls_is_guarded(monkeypatch):
    registry = transformers.AttentionInterface._global_mapping
    monkeypatch.setitem(registry, "edited", attention)
    loss_utils = transformers.loss.loss_utils
    edits = [
        set_gain,
        lambda patch: patch.setitem(registry, "edited", functools.partial(attention, factor=3)),
        patching(loss_utils, "fixed_cross_entropy", lambda logits, *_, **__: logits.square().mean()),
    ]

    def script(wrap):
        model, tokens = wrap(small_llama()), torch.randint(20, (4, 5))
        yield model(tokens, labels=tokens).loss
        with pytest.MonkeyPatch.context() as patch:
            for edit in edits:
                edit(patch)
                yield model(tokens, labels=tokens).loss

    assert_same_script(script, tolerance=1e-5)


def gain_from_open():
    with open("gain") as file:  # noqa: PTH123
        return int(file.read())


STAT = functools.partial(os.stat, "gain")
READERS = {
    "open": gain_from_open,
    "pathlib": lambda: len(Path("gain").read_text()),
    "numpy": lambda: float(np.genfromtxt("gain")),
    "partial": lambda: STAT().st_size,
}


@IN_PYTHON
@pytest.mark.parametrize("reader", READERS)
def test_a_model_that_reads_a_file_reads_it_in_every_call(reader):
    def script(wrap):
        model = wrap(net(lambda x, read=READERS[reader]: x * read()))
        for gain in ("2", "10"):
            Path("gain").write_text(gain)
            yield step(model)

    assert_same_script(script, train=None)


def test_the_reason_for_python_names_the_clock():
    model = millrace.parallelize(net(lambda x: x * (time.time() > 0)), parallel=STAGES, train=STRICT)
    with pytest.raises(millrace.Error, match=r"it calls time\.time"):
        step(model)


def test_handlers_that_interrupt_a_trace_are_not_the_models_code():
    times = []

    def note(*_):
        times.append(time.time())

    earlier = signal.signal(signal.SIGVTALRM, note)
    signal.setitimer(signal.ITIMER_VIRTUAL, 1e-3, 1e-3)
    gc.callbacks.append(note)
    try:
        train_anew()
    finally:
        gc.callbacks.remove(note)
        signal.setitimer(signal.ITIMER_VIRTUAL, 0)
        signal.signal(signal.SIGVTALRM, earlier)
    assert times


@pytest.fixture
def counts(monkeypatch):
    """Lists the traces, and the graphs that are built."""
    events, trace, build = [], CallTask.trace, computation.build
    monkeypatch.setattr(CallTask, "trace", lambda *args: events.append("trace") or trace(*args))
    monkeypatch.setattr(computation, "build", lambda *args: events.append("build") or build(*args))
    return events


def train_anew():
    def script(wrap):
        model = wrap(net(activation))
        yield from (step(model) for _ in range(3))

    assert_same_script(script)


def test_each_run_traces_once_and_the_second_builds_nothing(counts):
    train_anew()
    train_anew()
    assert counts == ["trace", "build", "trace"]


def test_cached_graphs_that_are_wrong_are_replaced(counts, monkeypatch):
    train_anew()
    load = millrace._convert.cache.load
    with monkeypatch.context() as patch:
        wrong = lambda name: json.loads(json.dumps(load(name)).replace('aten::tanh"', 'aten::sin"'))  # noqa: E731
        patch.setattr(millrace._convert.cache, "load", wrong)
        train_anew()
    train_anew()
    assert counts == ["trace", "build", "trace", "build", "trace"]


def test_a_profiler_of_the_script_goes_on_after_a_conversion():
    model = millrace.parallelize(net(activation), parallel=STAGES, train=STRICT)
    with cProfile.Profile() as profile:
        step(model)
        cached_gain.__wrapped__()
    assert "cached_gain" in pstats.Stats(profile).get_stats_profile().func_profiles
