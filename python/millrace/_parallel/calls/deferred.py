"""Outputs beside a loss, such as logits and a key-value cache, which are computed only if they are read.

A program without them can skip the rows that the loss does not need, and never holds all the logits.
"""

import contextlib
import sys
import threading
import weakref
from collections.abc import Callable, Collection, Mapping
from typing import Any

import torch
from torch import Tensor

from ... import _native, _torch
from ..._convert.calls.arguments import StandIn
from ..._convert.calls.computation import Computation
from ..._convert.calls.conversion import ONE_SAMPLE
from ..._convert.calls.graphs import bytes_at
from ..._convert.calls.views import ResultView
from ..._convert.check.repeats import activation_bytes
from ..._convert.ir import sizes
from ..._convert.ir.graph import Value
from ..._convert.module import state
from ..._convert.module.modes import plain_operators
from ..._errors import Error, warn
from ..._remote.handle import Handle
from ..._remote.storage import RemoteStorage
from ..._remote.tensor import Preserved, fetched
from ..._tensors.indirect import IndirectTensor
from ..._tensors.mapped import in_foreign_memory
from ..workers.base import Workers

LEAST_FLOPS = 1 << 28  # of a forward pass; a smaller one would not repay a second program
LARGE_BYTES = 32 << 20

Forward = Callable[[dict[str, Tensor]], list[Tensor]]  # from a call's weights to its deferred outputs


class Deferral:
    """Chooses the outputs that a computation's calls defer, from what the script did with earlier ones.

    It judges by the largest call so far, so that changing sizes do not alternate between programs.
    """

    def __init__(self, computation: Computation, workers: Workers, is_placed: bool, evaluates: bool) -> None:
        self._computation, trace = computation, computation.trace
        self._workers, self._is_placed = workers, is_placed
        stored = set(trace.updates.values())
        # A single sample has no open size, but its key-value cache would pass through every later layer.
        is_single = is_placed and computation.why_undivided == ONE_SAMPLE
        self._unread = [
            value
            for value in trace.outputs
            if (sizes.has_batch(value.shape) or (is_single and len(value.shape) > 2))
            and value.dtype.is_floating_point
            and value not in stored
        ]
        self._evaluates = evaluates
        if evaluates and self._unread:  # a call without gradients is made for its first result, the logits
            wanted = max(self._unread, key=_is_per_token)
            self._unread = [value for value in self._unread if value is not wanted]
        self._skips_rows = True
        self._trained_bytes = sum(bytes_at(trace.sources[name], {}) for name in computation.trained)
        self._flops, self._symbols = -1, dict[str, int]()
        self._copy_budget = 0  # the bytes of weights that may be copied
        self._pending = weakref.WeakSet[_Repetition]()

    def choose(
        self, symbols: Mapping[str, int], tensors: dict[str, Tensor], seeded: Collection[Value]
    ) -> tuple[Value, ...]:
        if self._unread and (flops := sizes.evaluate(self._computation.flops, symbols)) > self._flops:
            self._flops, self._symbols = flops, dict(symbols)
            self._copy_budget = activation_bytes(self._computation.trace, symbols)
        chosen = tuple(value for value in self._unread if value not in seeded and self._pays_off(value))
        tensors, _ = _split(tensors)
        if not chosen or not all(tensor.is_cpu for tensor in tensors.values()):  # as a Snapshot needs
            return ()
        if self._computation.trace.draws and self._workers.has_gpus:  # Python could not repeat the draws
            return ()
        copied = sum(tensors[name].nbytes for name in in_foreign_memory(tensors))
        return chosen if copied + _native.Snapshot.unwatchable_bytes(tensors) <= self._copy_budget else ()

    def _pays_off(self, value: Value) -> bool:
        saves_rows = self._skips_rows and _is_per_token(value) and self._flops >= LEAST_FLOPS
        return saves_rows or bytes_at(value, self._symbols) > LARGE_BYTES

    def defer(
        self,
        values: tuple[Value, ...],
        symbols: Mapping[str, int],
        tensors: dict[str, Tensor],
        forward: Forward,
        streamed: set[str],
    ) -> dict[Value, Tensor]:
        repetition = _Repetition(tensors, forward, self._workers, self._evaluates, streamed)
        self._pending.add(repetition)

        def deferred(index: int, value: Value) -> Tensor:
            def compute() -> Tensor:
                self._unread = [other for other in self._unread if other is not value]
                self._skips_rows = self._is_placed  # where the others would cross links
                return repetition.outputs()[index]

            return DeferredTensor(
                torch.empty(value.shape_at(symbols), dtype=value.dtype, device="meta"), compute
            )

        return {value: deferred(index, value) for index, value in enumerate(values)}

    def before_update(self) -> None:
        """Computes the deferred outputs and stops deferring, if that takes less memory than the update would.

        An update copies the trained weights for each call whose deferred outputs the script still holds.
        """
        held = [repetition for repetition in self._pending if repetition.is_pending]
        if len(held) * self._trained_bytes > max(self._copy_budget, self._workers.spare_bytes):
            if self._is_placed and self._unread:
                warn(
                    "millrace: the script holds the model's outputs during the update, and the hosts have no "
                    "room to keep the old weights for them, so all outputs now cross the links; keep only "
                    "the loss, or pass use_cache=False"
                )
            self._unread = []
            for repetition in held:
                with contextlib.suppress(Error):  # reading one of them raises it again
                    repetition.outputs()


def _is_per_token(value: Value) -> bool:
    return value.shape[:-1] not in ((), ("B",))


def _split(tensors: dict[str, Tensor]) -> tuple[dict[str, Tensor], dict[str, Handle]]:
    handles = {name: each for name, each in tensors.items() if isinstance(each, Handle)}
    return {name: each for name, each in tensors.items() if name not in handles}, handles


class _Repetition:
    """Repeats a call's forward pass with the weights of that time. Only deferred outputs keep it alive.

    With ``precedes_writes`` it runs before a worker's weight changes, instead of copying it. No memory is
    planned for the calls without gradients whose results a script keeps.
    """

    def __init__(
        self,
        tensors: dict[str, Tensor],
        forward: Forward,
        workers: Workers,
        precedes_writes: bool,
        streamed: set[str],
    ) -> None:
        tensors, handles = _split(tensors)
        self._preserved, self._has_tried = Preserved(handles, self if precedes_writes else None), False
        self._tensors = tensors = tensors | {
            name: tensors[name].clone() for name in in_foreign_memory(tensors)
        }
        self._snapshot: _native.Snapshot | None = _native.Snapshot(tensors, streamed)
        self._forward, self._outputs, self._workers = forward, list[Tensor](), workers
        self._lock = workers.lock if handles else threading.RLock()  # handles would take the former anyway

    @property
    def is_pending(self) -> bool:
        return self._snapshot is not None

    def before_write(self, storage: RemoteStorage) -> None:
        if not self._has_tried:
            with contextlib.suppress(Error):  # reading an output raises it again
                self.outputs()
        if self.is_pending:
            self._preserved.before_write(storage)

    def outputs(self) -> list[Tensor]:
        with self._lock, plain_operators():
            self._has_tried = True
            if self._snapshot is not None:
                try:
                    tensors = self._tensors | self._snapshot.copies() | self._preserved.tensors
                except Error as error:
                    message = f"cannot compute an output of an earlier call: {error.message}"
                    raise Error(f"{message}; read the output before that", code=error.code) from None
                self._outputs = self._workers.repeating(lambda: list(map(fetched, self._forward(tensors))))
                self._snapshot, self._tensors, self._preserved = None, {}, Preserved({})
        return self._outputs


def take_view(view: ResultView, base: Tensor, symbols: Mapping[str, int]) -> Tensor:
    """Takes one of a call's results from its base. The view of a deferred tensor is deferred too."""
    is_deferred = isinstance(base, DeferredTensor)
    with state.patched(base, "defers_views", True) if is_deferred else contextlib.nullcontext():
        return view.take(base, symbols)


class DeferredTensor(IndirectTensor, StandIn):
    """Has the shape, strides and dtype of ``like``, on the CPU. Operators on it return ordinary tensors.

    ``compute`` returns its values, on any device and in any dtype. For a view it returns the view itself.
    """

    _source: Tensor | Callable[[], Tensor]
    _like: Tensor
    _has_base = defers_views = False
    own_attributes, keeps_local_tensor = ("_source", "_like", "_has_base", "defers_views"), True

    def __new__(cls, like: Tensor, compute: Callable[[], Tensor]) -> "DeferredTensor":
        layout = like.stride(), like.storage_offset()
        tensor = cls.without_memory(like.shape, *layout, dtype=like.dtype, device=torch.device("cpu"))
        tensor._source, tensor._like = compute, like
        return tensor

    def computed(self) -> Tensor:
        if not isinstance(source := self._source, Tensor):
            with plain_operators():
                source = source()
                if not self._has_base:  # the values may lie in a weight or in another output
                    own = torch.empty_strided(self.shape, self.stride(), dtype=self.dtype, device="cpu")
                    source = own.copy_(source)
                self._source = source
        return source

    def _deferred_view(self, take: Callable[[Tensor], Any]) -> Any:
        def view(like: Tensor, compute: Callable[[], Tensor]) -> DeferredTensor:
            tensor = DeferredTensor(like, compute)
            tensor._has_base = True
            return tensor

        def piece(index: int) -> Callable[[], Tensor]:
            return lambda: take(self.computed())[index]

        if isinstance(found := take(self._like), Tensor):
            return view(found, lambda: take(self.computed()))
        return [view(like, piece(index)) for index, like in enumerate(found)]

    def local_tensor(self) -> Tensor:
        return self.computed()

    def copy_values(self, memo: dict[Any, Any]) -> Tensor:
        return self.computed().clone()

    def describe_values(self) -> str:
        return repr(self.view_as(self))

    @classmethod
    def __torch_dispatch__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:  # type: ignore[override]
        if func.is_view and getattr(args[0], "defers_views", False):
            return args[0]._deferred_view(lambda base: func(base, *args[1:], **(kwargs or {})))
        plain, kwargs = _torch.tree_map_only(cls, cls.computed, (args, kwargs or {}))
        result = func(*plain, **kwargs)
        if torch.Tag.inplace_view in func.tags and isinstance(args[0], cls):  # such as squeeze_
            with _torch.no_dispatch():
                args[0].as_strided_(result.shape, result.stride())
        return result

    def detach(self) -> Tensor:
        """Returns a plain tensor, except to ``Parameter``, which needs this class and sets ``_is_param``."""
        values = super().detach()
        if sys._getframe(1).f_code is not torch.nn.Parameter.__new__.__code__:
            return values
        return DeferredTensor(values, lambda: values)

    def _become_parameter(self, _: bool) -> None:
        parameter = torch.nn.Parameter(self.computed(), self.requires_grad)
        vars(self).clear()
        torch.utils.swap_tensors(self, parameter)  # type: ignore[no-untyped-call]

    _is_param = property(lambda self: False, _become_parameter)
