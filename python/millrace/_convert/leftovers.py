"""Makes sure that no fake tensor outlives its trace, whichever cache or library has kept it."""

import contextlib
import gc
import traceback
import types
import weakref
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor
from torch._subclasses.fake_tensor import FakeTensor
from torch.utils._python_dispatch import _disable_current_modes

from . import sizes
from .graph import Node, Value, needed, replay
from .trace import Tracer


@dataclass
class _Pass:
    """What is needed to compute the values that are the same in every call."""

    nodes: list[Node]
    constants: dict[Value, Tensor]
    hints: dict[str, int]

    def compute(self, value: Value) -> Tensor | None:
        """None if it depends on the batch, a trained weight or a random draw."""
        nodes = needed(self.nodes, [value])
        given = {each for each in (value, *(v for node in nodes for v in node.inputs)) if each.node is None}
        if not given <= self.constants.keys():
            return None
        values = {each: self.constants[each] for each in given}
        try:
            replay(nodes, values, lambda expr: sizes.evaluate(expr, self.hints))
        except Exception:
            return None
        return values[value].clone()


class Leftovers:
    """Takes the fake tensors from finished tracers, which are unusable afterwards."""

    def __init__(self, tracers: Sequence[Tracer], failure: BaseException | None) -> None:
        self._fakes: dict[int, tuple[weakref.ref[Tensor], Value, _Pass]] = {}
        for tracer in tracers:
            names = tracer.sources.keys() - tracer.task.trained
            constants = {tracer.sources[name]: tracer.tensors[name] for name in names}
            own = _Pass(tracer.recorder.nodes, constants, tracer.hints)
            for key, slot in tracer.recorder._slots.items():
                if isinstance(slot.tensor, FakeTensor):
                    self._fakes.setdefault(key, (weakref.ref(slot.tensor), slot.value, own))
            vars(tracer.recorder).clear()
            vars(tracer).clear()
        while failure is not None:
            traceback.clear_frames(failure.__traceback__)
            failure = failure.__cause__ or failure.__context__

    def make_real(self) -> bool:
        """Gives each surviving one the values that PyTorch would have kept, as in a cache of masks.

        Those that differ between calls become zeros, and leave their lists. Returns whether there was one.
        """
        for generation in (1, 2):
            if any(reference() is not None for reference, _, _ in self._fakes.values()):
                gc.collect(generation)
        has_varying = False
        with _disable_current_modes(), torch._C.DisableTorchFunction(), torch.no_grad():
            for key in list(self._fakes):
                reference, value, own = self._fakes.pop(key)
                if (fake := reference()) is None:
                    continue
                real = own.compute(value)
                if real is None and not _leave_holders(fake):
                    continue  # only PyTorch's C++ side refers to it
                has_varying |= real is None
                _become(fake, torch.zeros(_shape(fake), dtype=fake.dtype) if real is None else real)
        return has_varying


def _shape(fake: Tensor) -> list[int]:
    return [size if isinstance(size, int) else size.node.hint or 0 for size in fake.shape]


def _leave_holders(fake: Tensor) -> bool:
    """Returns whether a Python object held it."""
    holders = [each for each in gc.get_referrers(fake) if not isinstance(each, types.FrameType | FakeTensor)]
    for holder in holders:
        if type(holder) is list:
            holder[:] = [item for item in holder if item is not fake]
    return bool(holders)


def _become(fake: Any, real: Any) -> None:
    with contextlib.suppress(RuntimeError):
        torch._C._swap_tensor_impl(fake, real)
        fake.__class__, real.__class__ = Tensor, FakeTensor
        fake.__dict__, real.__dict__ = {}, fake.__dict__
