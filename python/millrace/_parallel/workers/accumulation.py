"""Gradients that stay in the workers until the script reads them, so that ``backward`` need not wait.

A step's calls add to sums in their processes, which cross the links once. Until then ``.grad`` is a
``PendingGradient``. With a delay, it stands for the gradient of the previous step instead.
"""

import functools
import weakref
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor

from ... import _torch
from ..._convert.module.state import patched
from ..._errors import Error
from ..._remote.cluster import Cluster, Regrouped
from ..._remote.copies import Stamp
from ..._script.scalers import has_scaler
from ..._tensors.indirect import IndirectTensor
from ..ddp.distributed import is_in_backward
from .base import Gradients
from .kept_weights import KeptWeights
from .placed_calls import GradientSum, PlacedCall, PlacedProgram

_MOST_CALLS = 1024  # of one sum; each keeps its inputs
_NO_SCALER = "a GradScaler cannot unscale gradients that are one step late; use bfloat16, or no scaler"


@dataclass
class SummedCall:
    """``repeat`` computes a call's gradients again from its tensors, both by name. ``release`` frees it.

    ``show`` gets the traces of backward passes that have run behind the script.
    """

    repeat: Callable[[dict[str, Tensor]], Mapping[str, Tensor]]
    release: Callable[[], None]
    show: Callable[[tuple[object, ...]], None] | None


@dataclass
class _ProgramSum:
    total: GradientSum
    weights: Mapping[str, Tensor]
    calls: dict[int, SummedCall] = field(default_factory=dict)  # by their numbers in the step
    kept: dict[int, KeptWeights] = field(default_factory=dict)  # likewise
    stamps: list[Stamp] | None = None  # of the last call's tensors

    def note_call(self, number: int, call: PlacedCall, summed: SummedCall) -> None:
        """Calls with equal tensors share the copies of those."""
        is_new = call.stamps != self.stamps or None in call.stamps
        kept = KeptWeights(call.tensors, call.program.plan.streamed) if is_new else self.kept[max(self.kept)]
        self.calls[number], self.kept[number], self.stamps = summed, kept, call.stamps

    def gradients(self) -> list[Mapping[str, Tensor]]:
        """Returns the terms of the sum. After a lost worker or a failure, it repeats the calls."""
        try:
            found = self.total.take().weight_gradients
        except Error:
            return [_repeated(number, call, self.kept[number]) for number, call in self.calls.items()]
        shows = [call.show for call in self.calls.values() if call.show]
        for show, traces in zip(shows, self.total.traces, strict=True):
            show(traces)
        return [found]


def _repeated(number: int, call: SummedCall, kept: KeptWeights) -> Mapping[str, Tensor]:
    try:
        return call.repeat(kept.tensors())
    except Exception as error:
        error.add_note(f"millrace: this is from the backward pass of the step's call {number}")
        raise


class _Step:
    """The gradients of one optimizer step. ``weights`` and ``pending`` are by the ids of the weights.

    While it is ``as_current``, calls use its version of the trained weights.
    """

    def __init__(self, cluster: Cluster, as_current: Callable[[], AbstractContextManager[None]]) -> None:
        self.weights: dict[int, Tensor] = {}
        self.pending = weakref.WeakValueDictionary[int, "PendingGradient"]()
        self.calls = 0
        self._cluster, self._as_current = cluster, as_current
        self._sums: dict[PlacedProgram, _ProgramSum] = {}
        self._values: dict[int, Tensor] | None = None
        self._failure: BaseException | None = None

    @property
    def is_open(self) -> bool:
        return self._values is None and self._failure is None

    def add(
        self,
        call: PlacedCall,
        weights: Mapping[str, Tensor],
        gradients: Gradients,
        scale: float,
        summed: SummedCall,
    ) -> None:
        if (own := self._sums.get(call.program)) is None:
            own = self._sums[call.program] = _ProgramSum(GradientSum(call), weights)
            self.weights |= {id(each): each for each in weights.values()}
        self.calls += 1
        own.note_call(self.calls, call, summed)
        try:
            own.total.add(call, gradients, scale)
        except Regrouped:  # taking the sum fails too, and its calls are then repeated
            return

    def show_as_pending(self) -> None:
        """Gives each weight that has no gradient this step's pending one."""
        for key, weight in self.weights.items():
            if weight.grad is None:
                weight.grad = self.pending[key] = PendingGradient(weight, self)

    def exchange(self) -> None:
        for own in self._sums.values():
            try:
                own.total.exchange()
            except Regrouped:  # as in add
                continue

    def values(self) -> dict[int, Tensor]:
        """Waits for the gradients. After a failure they are lost, and it raises that again."""
        with self._cluster.lock, torch.inference_mode(False), torch.no_grad():
            if self._failure is not None:
                raise self._failure
            if self._values is None:
                try:
                    with self._as_current():
                        self._values = self._collect()
                except Exception as error:
                    self._failure = error
                    raise
                finally:
                    self._release()
        return self._values

    def _collect(self) -> dict[int, Tensor]:
        values: dict[int, Tensor] = {}
        self.exchange()
        for own in self._sums.values():
            for terms in own.gradients():
                for name, weight in own.weights.items():
                    if (earlier := values.get(id(weight))) is not None:
                        earlier.add_(terms[name])
                    elif weight.is_contiguous():
                        values[id(weight)] = terms[name]
                    else:  # fused optimizers expect equal strides
                        values[id(weight)] = torch.empty_like(weight).copy_(terms[name])
        return values

    def _release(self) -> None:
        if not self.is_open:  # after Ctrl-C they are still needed
            for own in self._sums.values():
                for call in own.calls.values():
                    call.release()
            self._sums = {}

    def settle(self) -> None:
        """Replaces the pending gradients by their values."""
        waiting = [(key, each) for key, each in self.weights.items() if self.is_pending_on(each)]
        if waiting or self.is_open:
            values = self.values()
            for key, weight in waiting:
                weight.grad = values[key]

    def is_pending_on(self, weight: Tensor) -> bool:
        return weight.grad is not None and weight.grad is self.pending.get(id(weight))


class Accumulation:
    """One model's pending gradients. ``steps`` counts the delayed steps that have ended."""

    def __init__(self, cluster: Cluster, delays: bool) -> None:
        self.delays, self.steps = delays, 0
        self._cluster = cluster
        self._current: _Step | None = None
        self._previous: _Step | None = None  # with a delay: the step whose gradients the script gets next
        self._shown: _Step | None = None  # and that whose gradients it has

    @property
    def is_within_step(self) -> bool:
        return self._current is not None and self._current.is_open

    def accepts(self, weights: Mapping[str, Tensor]) -> bool:
        """Whether a call's gradients can join the pending ones. If not, those are finished."""
        if self.delays:
            if not self.steps and self._current is None and has_scaler():
                raise Error(_NO_SCALER, code="unsupported", key="parallel.schedule")
            return True
        if (step := self._current) is not None:
            is_untouched = all(map(step.is_pending_on, step.weights.values()))
            if not step.is_open or not is_untouched or step.calls >= _MOST_CALLS:
                self.settle()
        known = self._current.weights if self._current else {}
        return all(id(each) in known or each.grad is None for each in weights.values())

    def add(
        self,
        call: PlacedCall,
        weights: Mapping[str, Tensor],
        gradients: Gradients,
        scale: float,
        summed: SummedCall,
    ) -> None:
        """The arguments are those of ``GradientSum.add``, with the weights that get gradients."""
        as_current = functools.partial(patched, self, "steps", self.steps)
        step = self._current = self._current or _Step(self._cluster, as_current)
        known = len(step.weights)
        step.add(call, weights, gradients, scale, summed)
        if self.delays:
            self._show_previous()
        elif len(step.weights) > known:
            step.show_as_pending()

    def _show_previous(self) -> None:
        step, self._previous = self._previous, None
        if step is not None:
            self._shown = step
            for key, weight in step.weights.items():
                if weight.grad is not None:  # as after zero_grad(set_to_none=False)
                    weight.grad.add_(step.values()[key])
            step.show_as_pending()

    def settle(self) -> None:
        """Waits for the gradients that the script has, and makes them ordinary."""
        if self.delays:
            step, self._shown = self._shown, None
        else:
            step, self._current = self._current, None
        if step is not None:
            step.settle()

    def end_step(self) -> None:
        """With a delay, starts the exchange of the step's gradients, which the next step will get."""
        if self.delays and self._current is not None:
            self._previous, self._current, self.steps = self._current, None, self.steps + 1
            with self._cluster.lock:
                self._previous.exchange()

    def await_delayed(self) -> None:
        """Waits for the gradients that the next step will get."""
        if self._previous is not None:
            self._previous.values()

    def close(self) -> None:
        """Finishes all work. Delayed gradients that the script has not got are dropped."""
        self.settle()
        steps, self._previous, self._current = (self._previous, self._current), None, None
        for step in filter(None, steps):
            step.values()


class PendingGradient(IndirectTensor):
    """Has the layout of a weight. Its first use waits for the step's gradients, and acts on its own."""

    _source: tuple[_Step, int]
    own_attributes = ("_source",)

    def __new__(cls, weight: Tensor, step: _Step) -> "PendingGradient":
        tensor = cls.without_memory(weight.shape, weight.stride(), dtype=weight.dtype, device=weight.device)
        tensor._source = step, id(weight)
        return tensor

    def computed(self) -> Tensor:
        step, key = self._source
        is_first = step.is_open
        values = step.values()
        if is_first and not is_in_backward():  # autograd may be writing to `.grad`
            step.settle()
        return values[key]

    if not TYPE_CHECKING:
        data = property(
            lambda self: self.computed().data, lambda self, values: setattr(self.computed(), "data", values)
        )

    def local_tensor(self) -> Tensor:
        values = self.computed()
        return values.local_tensor() if isinstance(values, IndirectTensor) else values

    def lend(self) -> Tensor:
        values = self.computed()
        return values.lend() if isinstance(values, IndirectTensor) else values

    def numpy(self, *, force: bool = False) -> Any:
        return self.computed().numpy(force=force)

    def copy_values(self, memo: dict[Any, Any]) -> Tensor:
        return self.computed().clone()

    @classmethod
    def __torch_dispatch__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:  # type: ignore[override]
        args, kwargs = _torch.tree_map_only(cls, cls.computed, (args, kwargs or {}))
        return func(*args, **kwargs)
