"""A later run takes a stored trace, unless anything has changed that the trace depends on."""

import argparse
import re
import subprocess
import sys
import threading
from pathlib import Path

import numpy as np
import pytest
import torch
from parallelizing import Net, assert_same_script, descend, randn
from torch import nn

from millrace._convert.calls.tracing import CallTask

GAIN = 1.0


@pytest.fixture
def run(monkeypatch, isolated):
    """Trains a new model as in PyTorch, and returns whether that traced it."""
    traces, original = [], CallTask.trace
    monkeypatch.setattr(CallTask, "trace", lambda *args: traces.append(0) or original(*args))

    def train(make_model, shape=(6, 4), between=lambda model: None):
        def script(wrap):
            model = wrap(make_model())
            for _ in range(2):
                yield descend(model, model(randn(*shape)).square().mean())
                between(model)

        traces.clear()
        assert_same_script(script)
        return bool(traces)

    train(lambda: net(lambda m, x: x.cos()))  # the first conversion imports more of PyTorch
    return train


def net(middle, **attributes):
    return Net(lambda m, x: m.b(m.middle(m, m.a(x))), middle=middle, **attributes)


def with_buffer(value):
    model = net(lambda m, x: x * 2 if m.switch.item() else x.tanh())
    model.register_buffer("switch", torch.tensor(value))
    return model


def with_class_attribute(value):
    class Scale(nn.Module):
        factor = value

        def forward(self, model, x):
            return x * self.factor

    return net(Scale())


def with_other_code(value):
    return net((lambda m, x: x.tanh()) if value == 1 else (lambda m, x: x.sigmoid()))


def with_frozen_layer(value):
    model = net(lambda m, x: x.tanh())
    model.a.requires_grad_(value == 1)
    return model


MODELS = {
    "an attribute": lambda value: net(lambda m, x: x * m.gain, gain=value),
    "a closure": lambda value: net(lambda m, x: x * value),
    "a default argument": lambda value: net(lambda m, x, gain=value: x * gain),
    "an option": lambda value: net(lambda m, x: x * m.args.gain, args=argparse.Namespace(gain=value)),
    "an array": lambda value: net(lambda m, x: x * torch.from_numpy(m.table), table=np.full(6, value + 0.5)),
    "a compiled pattern": lambda value: net(
        lambda m, x: x * len(m.text.pattern), text=re.compile("a" * value)
    ),
    "an attribute that is read through vars": lambda value: net(lambda m, x: x * vars(m)["gain"], gain=value),
    "a class attribute": with_class_attribute,
    "a buffer that Python reads": with_buffer,
    "the code": with_other_code,
    "a frozen layer": with_frozen_layer,
}


@pytest.mark.parametrize("case", MODELS)
def test_a_stored_trace_holds_until_the_model_differs(case, run):
    assert [run(lambda value=value: MODELS[case](value)) for value in (1, 1, 0)] == [True, False, True]


def test_changes_outside_the_model_need_a_new_trace(run, monkeypatch):
    def make_model():
        return net(lambda m, x: nn.functional.gelu(x) * GAIN)

    assert [run(make_model), run(make_model)] == [True, False]
    monkeypatch.setitem(globals(), "GAIN", 2.0)
    assert run(make_model)
    monkeypatch.setattr(nn.functional, "gelu", lambda x: x.sin())
    assert [run(make_model), run(make_model)] == [True, False]


def test_a_stored_trace_serves_other_sizes_values_and_unread_options(run):
    def make_model(rate):
        args = argparse.Namespace(gain=2, rate=rate, table=torch.full([6], rate, dtype=torch.float64))
        return net(lambda m, x: x * args.gain + args.table + torch.tensor([1.0, 2, 3, 4, 5, 6]).add_(1))

    assert run(lambda: make_model(0.1), (6, 5, 4))
    assert not run(lambda: make_model(0.2), (4, 7, 4))


def test_a_stored_trace_has_its_guards(run):
    def make_model():
        return net(lambda m, x: x * m.gain, gain=1)

    assert [run(make_model), run(make_model)] == [True, False]
    assert run(make_model, between=lambda model: setattr(model, "gain", 3))


def test_a_model_that_reads_an_object_without_a_description_is_traced_each_time(run):
    def make_model():
        return net(lambda m, x: x * (1 + m.lock.locked()), lock=threading.Lock())

    assert [run(make_model), run(make_model)] == [True, True]


def scaled_by_file(model, x):
    with open("gain") as file:  # noqa: PTH123
        return x * int(file.read())


@pytest.mark.parametrize(
    "middle", [scaled_by_file, lambda m, x: x * Path("gain").stat().st_size], ids=["builtin", "module"]
)
def test_a_model_that_looks_outside_its_process_is_traced_each_time(middle, run):
    for gain in ("2", "10"):
        Path("gain").write_text(gain)
        assert run(lambda: net(middle))


def test_each_rank_has_its_own_trace(run, monkeypatch):
    found = []
    for rank in ("0", "1", "0"):
        monkeypatch.setenv("LOCAL_RANK", rank)
        found.append(run(lambda: net(lambda m, x: x.tanh())))
    assert found == [True, True, False]


@pytest.mark.parametrize("damage", ["truncated", "writable by others"])
def test_an_entry_that_cannot_be_trusted_is_not_loaded(damage, run, tmp_path):
    def make_model():
        return net(lambda m, x: x.tanh())

    run(make_model)
    files = list(tmp_path.glob("cache/conversions/*.bin"))
    for file in files:
        file.write_bytes(file.read_bytes()[:-9]) if damage == "truncated" else file.chmod(0o666)
    assert files
    assert [run(make_model), run(make_model)] == [True, False]


SCRIPT = """
import os, torch, torch._dynamo, transformers, peft
from millrace import parallelize
from transformers.models.llama import modeling_llama
from millrace._convert.calls.tracing import CallTask

def run(is_patched):
    if is_patched:
        modeling_llama.rotate_half = lambda x: x.flip(-1)
    sizes = dict(hidden_size=16, intermediate_size=32, num_hidden_layers=2, num_attention_heads=2)
    config = transformers.LlamaConfig(vocab_size=50, initializer_range=0.5, **sizes)
    model = modeling_llama.LlamaForCausalLM(config)
    model, tokens = peft.get_peft_model(model, peft.LoraConfig()), torch.randint(50, (4, 9))
    expected = model(input_ids=tokens, labels=tokens).loss
    traces, original = [], CallTask.trace
    CallTask.trace = lambda *args: traces.append(0) or original(*args)
    parallelize(model, parallel={"workers": 1}, train={"fallback": "error"}, verbose=False)
    torch.testing.assert_close(model(input_ids=tokens, labels=tokens).loss, expected)
    print(bool(traces), flush=True)
    os._exit(0)

for is_patched in (False, False, True):
    assert os.waitpid(os.fork() or run(is_patched), 0)[1] == 0
"""


def test_another_process_takes_the_trace_unless_it_has_patched_the_library(isolated):
    result = subprocess.run([sys.executable, "-c", SCRIPT], capture_output=True, text=True, timeout=300)
    assert result.stdout.split() == ["True", "False", "True"], result.stderr
