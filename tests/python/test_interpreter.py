"""What Millrace reads from bytecode, frames and annotations. tests/portability runs this on each Python."""

import __future__

import gc
import importlib.util
import sys
import time
import types
import warnings
import weakref
from pathlib import Path

import numpy as np
import pytest
import torch
from parallelizing import STAGES, STRICT, Net, assert_same_script, mlp, randn
from torch import nn

import millrace
from millrace._convert.calls.arguments import flatten
from millrace._convert.capture.bytecode import names_in
from millrace._convert.module.elsewhere import HeldElsewhere
from millrace._parallel.ddp.call_site import comes_from_model
from millrace._parallel.routing.changing_arguments import _by_name
from millrace._tensors import exports

pytestmark = pytest.mark.usefixtures("isolated")
GAIN = 1.0


class Base:
    gain = 1.0


class Derived(Base):
    gain = 5.0

    def apply(self, x):
        return x * super().gain


def through_a_class_body(x):
    class Local:
        gain = GAIN

    return x * Local.gain


DERIVED = Derived()
READS = {
    "super": (lambda x: DERIVED.apply(x), Base, "gain"),
    "a class's body": (through_a_class_body, sys.modules[__name__], "GAIN"),
    "a generator": (lambda x: x * (1 + any(each > GAIN for each in (2, 0))), sys.modules[__name__], "GAIN"),
    "a comprehension": (lambda x: sum([x * each.gain for each in (Base, Derived)]), Base, "gain"),
}


@pytest.mark.parametrize("case", READS)
def test_each_way_to_read_a_variable_is_guarded(case):
    middle, owner, name = READS[case]

    def script(wrap):
        model = wrap(Net(lambda m, x: m.b(middle(m.a(x)))))
        yield model(randn(6, 4))
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(owner, name, 3.0)
            yield model(randn(6, 4))

    assert_same_script(script)


def test_a_file_with_the_name_of_a_standard_module_is_guarded(monkeypatch):
    Path("wave.py").write_text("GAIN = 1.0\ndef scale(x): return x * GAIN")
    spec = importlib.util.spec_from_file_location("wave", "wave.py")
    spec.loader.exec_module(wave := importlib.util.module_from_spec(spec))
    monkeypatch.setitem(sys.modules, "wave", wave)

    def script(wrap):
        model = wrap(Net(lambda m, x: m.b(wave.scale(m.a(x)))))
        for wave.GAIN in (1.0, 3.0):
            yield model(randn(6, 4))

    assert_same_script(script)


def test_imports_are_found_with_their_levels():
    code = compile("def f():\n import a.b\n from .c import d\n from ..e.g import h", "", "exec")
    assert names_in(code).imports == ["a.b", "a", ".c", ".c", "..e.g", "..e"]


CALLS = [
    "return {0}[0]()",
    "return {0}[-3]()",
    "index = 0; return {0}[index]()",
    "return {0}[:1][0]()",
    "index = 1; return {0}[:index][0]()",
    "return {0}[::2][0]()",
    "part = {0}[0]; return part()",
    "return getattr({0}, '0')()",
    "return {0}.get_submodule('0')()",
    "for part in {0}: return part()",
    "for part in {0}[:2]: return part()",
    "for index, part in enumerate({0}): return part()",
    "for part, index in zip({0}, 'a'): return part()",
    "whole = {0}; model[1]; return getattr(whole, '0')()",
    "for part in {0}.children(): return part()",
]


@pytest.mark.parametrize("call", CALLS)
@pytest.mark.parametrize("owner", ["model", "model.module"])
def test_the_calling_code_shows_whether_a_submodule_came_from_the_model(call, owner):
    class Part(nn.Module):
        def __call__(self):
            return comes_from_model(sys._getframe(1), self, model)

    class Proxy:
        def __getattr__(self, name):
            return getattr(model, name)

        def __getitem__(self, index):
            return model[index]

    model = nn.Sequential(Part(), nn.Tanh(), nn.Tanh())
    model.module = Proxy()
    exec(f"def script(model):\n {call.format(owner)}", scope := {})
    assert scope["script"](model) == (owner == "model")


ANNOTATED = """
class Model(torch.nn.Linear):
    def forward(self, x: Missing, scale: Missing = 1.0) -> Missing:
        return super().forward(x) * scale

class Optimizer(torch.optim.SGD):
    def step(self, closure: Missing = None):
        return super().step(closure)

class Scheduler(torch.optim.lr_scheduler.ExponentialLR):
    def step(self) -> Missing:
        super().step()
"""


@pytest.fixture
def annotated():
    """Classes whose annotations name something that only a type checker would import."""
    flags = __future__.annotations.compiler_flag if sys.version_info < (3, 14) else 0
    exec(compile(ANNOTATED, __file__, "exec", flags), scope := {"torch": torch, "__name__": __name__})
    return types.SimpleNamespace(**scope)


def test_a_trainer_evaluates_no_annotation(annotated):
    model = annotated.Model(4, 3)
    optimizer = annotated.Optimizer(model.parameters(), lr=0.1)
    batch = torch.randn(6, 4), torch.randn(6, 3)
    expected = nn.functional.mse_loss(model(batch[0]), batch[1]).item()
    options = {"lr_scheduler": annotated.Scheduler(optimizer, 0.5), "parallel": {"workers": 1}}
    with millrace.Trainer(model, optimizer, loss=nn.functional.mse_loss, **options) as trainer:
        assert trainer.step(batch) == pytest.approx(expected)


def test_arguments_are_named_without_evaluating_annotations(annotated):
    form = flatten([(torch.ones(2), 2.0), {}], [])
    assert list(_by_name(annotated.Model(4, 3), form)) == ["x", "scale"]


def test_an_argument_may_have_the_attributes_that_its_class_annotates():
    class Handle(HeldElsewhere):
        owner: int

    handle = torch.ones(2).as_subclass(Handle)
    handle.owner = 1
    assert flatten(handle, []) == flatten(torch.ones(2), [])


def test_what_shows_a_warning_is_not_the_models_code():
    def forward(model, x):
        warnings.warn("old option", FutureWarning, stacklevel=1)
        return model.b(model.a(x))

    model = millrace.parallelize(Net(forward), parallel=STAGES, train=STRICT)
    with warnings.catch_warnings():
        warnings.simplefilter("always")
        warnings.showwarning = lambda *_: time.time()
        model(randn(6, 4))
    assert millrace.explain(model).native_share == 1


def test_the_search_for_arrays_finds_local_ones_and_keeps_nothing_alive():
    array, holder = np.ones(3), [mlp()]
    model = weakref.ref(holder[0])
    gc.disable()
    try:
        assert any(each is array for each in list(exports._arrays()))
        holder.clear()
        assert model() is None
    finally:
        gc.enable()
