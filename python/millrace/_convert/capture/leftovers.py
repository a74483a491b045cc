"""Makes sure that no fake tensor outlives its trace, whichever cache or library has kept it."""

import contextlib
import functools
import gc
import types
import weakref
from collections.abc import Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from ... import _torch
from ..ir import sizes
from ..ir.graph import Node, Value, dependents, needed, replay
from ..module import stand_ins
from .tracer import Tracer


@dataclass
class _ConstantGraph:
    """What is needed to compute the values that are the same in every call."""

    nodes: list[Node]
    constants: dict[Value, Tensor]
    hints: dict[str, int]

    @functools.cached_property
    def _varying(self) -> set[Value]:
        given = {value for node in self.nodes for value in node.inputs if value.node is None}
        return dependents(self.nodes, given - self.constants.keys())

    def is_constant(self, value: Value) -> bool:
        return value in self.constants or (value.node is not None and value not in self._varying)

    def compute(self, value: Value) -> Tensor | None:
        """Computes the value, or returns None if it depends on the batch, a trained weight or a draw."""
        if not self.is_constant(value):
            return None
        values = dict(self.constants)
        try:
            with stand_ins.loading(self.constants.values()):
                replay(needed(self.nodes, [value]), values, lambda expr: sizes.evaluate(expr, self.hints))
                return values[value].clone()
        except Exception:
            return None


class Leftovers:
    """Takes the fake tensors from finished tracers, which are unusable afterwards."""

    def __init__(self, tracers: Sequence[Tracer]) -> None:
        self._fakes: dict[int, tuple[weakref.ref[Tensor], Value, _ConstantGraph]] = {}
        for tracer in tracers:
            names = tracer.sources.keys() - tracer.task.trained
            constants = {tracer.sources[name]: tracer.tensors[name] for name in names}
            own = _ConstantGraph(tracer.recorder.nodes, constants, tracer.hints)
            for key, slot in tracer.recorder._slots.items():
                if isinstance(slot.tensor, _torch.FakeTensor):
                    self._fakes.setdefault(key, (weakref.ref(slot.tensor), slot.value, own))
            vars(tracer.recorder).clear()
            vars(tracer).clear()

    def make_real(self, has_failed: bool = False) -> bool:
        """Gives each surviving one the values that PyTorch would have kept, as in a cache of masks.

        Those that differ between calls become zeros, and leave their lists. Returns whether there was one.
        A full collection is slow. After a trace that ``has_failed``, whose traceback holds some of them
        anyway, one runs only to avoid computing constants.
        """
        for generation in (1, 2):
            alive = [(value, own) for fake, value, own in self._fakes.values() if fake() is not None]
            if any(generation == 1 or not has_failed or own.is_constant(value) for value, own in alive):
                gc.collect(generation)
        varying = []
        with _torch.disable_current_modes(), _torch.DisableTorchFunction(), torch.no_grad():
            for reference, value, own in self._fakes.values():
                if (fake := reference()) is not None:
                    if (real := own.compute(value)) is None:
                        varying.append(fake)
                    else:
                        _become(fake, real)
            held = _leave_referrers(varying)
            for fake in held:
                _become(fake, torch.zeros(_shape(fake), dtype=fake.dtype))
        return bool(held)


def _shape(fake: Tensor) -> list[int]:
    return [size if isinstance(size, int) else size.node.hint or 0 for size in fake.shape]


def _leave_referrers(fakes: list[Tensor]) -> list[Tensor]:
    """Removes the fakes from lists, and returns those that any Python object, not just autograd, held."""
    by_id, held = {id(fake): fake for fake in fakes}, set[int]()
    for referrer in gc.get_referrers(*fakes) if fakes else ():
        is_own = referrer is fakes or referrer is by_id
        if not is_own and not isinstance(referrer, types.FrameType | _torch.FakeTensor):
            held.update(map(id, gc.get_referents(referrer)))
            if type(referrer) is list:
                referrer[:] = [item for item in referrer if id(item) not in by_id]
    return [fake for key, fake in by_id.items() if key in held]


def _become(fake: object, real: object) -> None:
    with contextlib.suppress(RuntimeError):
        _torch.swap_tensor_impl(fake, real)
        fake.__class__, real.__class__ = Tensor, _torch.FakeTensor
        fake.__dict__, real.__dict__ = {}, fake.__dict__
