"""What stays in Python loses nothing, and the script's author is told what is of use."""

import copy
import gc
import multiprocessing
import subprocess
import sys
import warnings
import weakref

import pytest
import torch
from architectures import ARCHITECTURES
from parallelizing import STAGES, Net, assert_same_script, descend, mlp, randn
from torch import nn
from torch.nn import functional as F

import millrace
from millrace._convert.calls import computation, conversion
from millrace._convert.capture import budget
from millrace._parallel import layout
from millrace._parallel.calls import deferred
from millrace._parallel.calls.call import ConvertedCall
from millrace._parallel.workers.shared_memory import SharedWeights

pytestmark = pytest.mark.usefixtures("isolated")


@pytest.fixture(autouse=True)
def reset_the_compiler():
    yield
    torch.compiler.reset()
    torch.distributions.Distribution.set_default_validate_args(True)  # torch.compile turns them off


def reads_a_value(self, x):
    return self.b(self.a(x.abs() if x[0, 0].item() > 0 else x).tanh())


def line_then_compile(model, line, **options):
    return torch.compile(line(model), **options)


def compile_then_line(model, line, **options):
    return line(torch.compile(model, **options))


def compile_in_place(model, line, **options):
    model.compile(**options)
    return line(model)


each_order = pytest.mark.parametrize("build", [line_then_compile, compile_then_line, compile_in_place])


@each_order
@pytest.mark.filterwarnings("ignore:millrace")
def test_a_call_in_python_stays_compiled_and_its_hooks_run_once(build):
    ran, hooked, x = [], [], randn(4, 4)

    def backend(graph, _):
        return lambda *inputs: ran.extend(str(node.target) for node in graph.graph.nodes) or graph(*inputs)

    inner = Net(reads_a_value)
    expected = inner(x)
    inner.register_forward_hook(lambda *_: hooked.append(1))
    model = build(inner, millrace.parallelize, backend=backend)
    for _ in range(2):
        ran.clear()
        torch.testing.assert_close(model(x), expected)
        assert sum("linear" in target for target in ran) == 2
    assert len(hooked) == 2


@each_order
def test_blocks_take_the_compilers_place_only_with_a_layout_and_a_warning(build):
    model = build(
        Net(reads_a_value), lambda each: millrace.parallelize(each, parallel=STAGES), backend="eager"
    )
    with pytest.warns(UserWarning, match="without torch.compile"):
        model(randn(4, 4))
    assert millrace.explain(model).native_share == 1


def test_fullgraph_still_compiles_and_the_line_says_that_it_had_no_effect():
    inner, x = Net(lambda self, x: self.b(self.a(x))), randn(4, 4)
    expected = inner(x)
    model = torch.compile(millrace.parallelize(inner), backend="eager", fullgraph=True)
    torch.testing.assert_close(model(x), expected)
    with pytest.warns(UserWarning, match="had no effect"):
        del model, inner
        torch.compiler.reset()
        gc.collect()


def test_a_line_without_effect_says_so_unless_it_is_released():
    model = millrace.parallelize(mlp())
    trained = copy.deepcopy(model)
    trained(randn(4, 4))
    with pytest.warns(UserWarning, match="had no effect, because this Sequential was never called"):
        del model
        gc.collect()
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        millrace.release(millrace.parallelize(trained))


def test_a_call_that_was_repeated_goes_straight_to_python(monkeypatch):
    repeated, original = [], ConvertedCall.repeat_in_python
    monkeypatch.setattr(
        ConvertedCall, "repeat_in_python", lambda *args: repeated.append(1) or original(*args)
    )

    def script(wrap):
        model = wrap(mlp())
        for _ in range(5):
            x = randn(4, 4).requires_grad_()
            (slope,) = torch.autograd.grad(model(x).sum(), x, create_graph=True)
            yield descend(model, slope.square().sum())
        yield descend(model, model(randn(4, 4)).sum())

    with pytest.warns(UserWarning, match="create_graph") as caught:
        (explanation,) = assert_same_script(script, train=None)
    assert len(caught) == len(repeated) == 1 and explanation.native_share > 0


def test_without_a_layout_a_long_loop_of_small_operators_is_not_converted(monkeypatch, capsys):
    def loop(self, x):
        for _ in range(20):
            x = self.cell(x).tanh()
        return x

    def script(wrap):
        model = wrap(Net(loop, cell=nn.Linear(4, 4)))
        yield from (descend(model, model(randn(4, 4)).sum()) for _ in range(3))

    monkeypatch.setattr(budget, "FREE_OPERATORS", 20)
    (explanation,) = assert_same_script(script, None, train=None)
    assert (explanation.conversions, explanation.native_share) == (1, 0)
    assert "would not pay" in capsys.readouterr().out
    assert assert_same_script(script, {"workers": 1}, train=None)[0].native_share == 1


@pytest.mark.parametrize(
    ("owner", "name"),
    [(conversion.shares, "OutputShares"), (computation, "build"), (layout.Layout, "plan")],
    ids=["trace", "graphs", "plan"],
)
def test_any_failure_of_the_converter_is_a_fallback_and_is_remembered(monkeypatch, owner, name):
    failures = []

    def fail(*args):
        failures.append(1)
        raise KeyError("a fault")

    def script(wrap):
        model = wrap(nn.Linear(4, 3).double())
        yield from (descend(model, model(randn(4, 4)).sum()) for _ in range(3))

    monkeypatch.setattr(owner, name, fail)
    with pytest.warns(UserWarning, match="the converter failed with KeyError"):
        assert_same_script(script, train=None)
    assert len(failures) == 1


def test_generation_gets_no_advice_and_explain_shows_it():
    case = ARCHITECTURES["gpt2"]()
    model, batch = millrace.parallelize(case.model, parallel=STAGES), case.batch(4, 7, 0)
    model(**batch).loss.backward()
    with pytest.warns(UserWarning, match=r"an argument is a \w+$"):
        model.eval().generate(batch["input_ids"][:1], max_new_tokens=2, pad_token_id=0)
    assert "no_grad    2 calls, with 0% on the workers" in str(millrace.explain(model))


def test_a_whole_model_with_an_lstm_loads_with_only_its_own_classes():
    model = millrace.parallelize(nn.Sequential(nn.Linear(4, 4), nn.LSTM(4, 4)))
    torch.save(model, "whole.pt")
    with torch.serialization.safe_globals([nn.Sequential, nn.Linear, nn.LSTM]):
        loaded = torch.load("whole.pt")
    millrace.release(model)
    assert vars(loaded[1]).keys() == vars(model[1]).keys()
    torch.testing.assert_close(loaded.state_dict(), model.state_dict())


def with_logits(self, tokens):
    logits = self.b(self.table(tokens).tanh())
    return F.cross_entropy(logits, tokens % 3), logits


def test_deferred_logits_may_become_a_parameter_and_outlast_a_write_through_numpy(monkeypatch):
    monkeypatch.setattr(deferred, "LARGE_BYTES", 0)

    def script(wrap):
        array = randn(64, 6).numpy().copy()
        model = wrap(Net(with_logits, table=nn.Embedding.from_pretrained(torch.from_numpy(array))))
        _, logits = model(torch.arange(64))
        array[1] = 0
        labels = nn.Parameter(logits)
        assert type(labels) is nn.Parameter and labels.is_leaf
        labels.square().sum().backward()
        yield from (labels, labels.grad)

    assert_same_script(script)


def test_a_finished_step_is_freed_without_the_garbage_collector():
    model = millrace.parallelize(Net(with_logits, table=nn.Embedding(8, 6)), parallel=STAGES)

    def step():
        loss, logits = model(torch.arange(8))
        loss.backward()
        return weakref.ref(logits)

    step()
    gc.disable()
    try:
        assert step()() is None
    finally:
        gc.enable()


def test_a_write_through_data_before_a_repeated_forward_pass_raises():
    model = millrace.parallelize(Net(with_logits, table=nn.Embedding(8, 6)), parallel=STAGES)
    _, logits = model(torch.arange(8))
    model.table.weight.data.mul_(2)
    with pytest.raises(RuntimeError, match=r"'table\.weight' changed"):
        logits.sum().backward()


def test_a_forked_child_can_run_a_backward_pass_after_a_conversion():
    script = """
import os, torch, millrace
model = millrace.parallelize(torch.nn.Linear(4, 4), parallel={"replicas": 2})
model(torch.randn(4, 4)).sum().backward()
assert millrace.explain(model).native_share == 1
if child := os.fork():
    assert os.waitpid(child, 0)[1] == 0
else:
    torch.ones(1, requires_grad=True).backward()
    os._exit(0)
"""
    subprocess.run([sys.executable, "-c", script], check=True, timeout=300)


def test_a_forked_child_has_weights_of_its_own():
    model = mlp()
    weights = SharedWeights(model)
    expected = copy.deepcopy(model.state_dict())
    child = multiprocessing.get_context("fork").Process(target=lambda: model[0].weight.data.zero_())
    child.start()
    child.join(60)
    assert child.exitcode == 0 and len(weights.parameters()) == 4
    torch.testing.assert_close(model.state_dict(), expected)
