"""Averages gradients with the reducer of DistributedDataParallel, while the backward pass computes others.

DDP's own autograd hooks need a fixed set of parameters that each get exactly one gradient per backward pass.
So they are removed, and the reducer is told from here when a gradient is ready. It is built again when the
parameters change.
"""

import enum
import sys
from collections.abc import Callable, Container
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.distributed import Work

from ... import _torch
from ..world import Group, dist

_BUCKET_BYTES = 25 << 20  # DDP's default


class _Use(enum.IntEnum):
    """When a parameter last got a gradient, since the previous reduction."""

    NONE = 0
    LOCAL_PASS = 1
    CURRENT_PASS = 2


class _Reduced(NamedTuple):
    position: int  # among all parameters of the model
    parameter: Tensor
    is_sparse: bool  # as the reducer expects its gradient


class Reduction:
    """A reduction is ``start``, then ``add`` for each accumulated gradient, then ``finish``."""

    def __init__(self, group: Group, ignored: Container[str]) -> None:
        self.is_running = False
        self._group, self._ignored = group, ignored
        self._reducer: Any = None
        self._comm_hook: tuple[object, Callable[..., object]] | None = None
        self._entries: list[_Reduced] = []
        self._indices: dict[int, int] = {}  # of entries, by the parameter's id
        self._signature: list[object] = []
        self._uses: dict[int, _Use] = {}  # by the parameter's id
        self._reached: set[int] = set()  # ids of parameters; equal in all processes
        self._ready: set[int] = set()
        self._overlaps, self._has_late_gradient = True, False

    def register_comm_hook(self, state: object, hook: Callable[..., object]) -> None:
        _torch.check_comm_hook(hook)
        if self._comm_hook is not None:
            raise RuntimeError("register_comm_hook can only be called once")
        self._comm_hook = (state, hook)
        if self._reducer is not None:
            _torch.register_comm_hook(self._reducer, state, hook)

    def start(self, model: nn.Module, join: tuple[Work, bool] | None = None) -> None:
        """Starts a reduction, collectively. ``join`` counts active processes, and may divide by all."""
        entries = self._entries_of(model)
        signature: list[object] = [
            (id(p), p.dtype, p.device, p.shape, p.stride(), is_sparse) for _, p, is_sparse in entries
        ]
        if self._group.maximum([signature != self._signature])[0]:
            self._group.check_equal([entry[:2] for entry in entries], "trained parameters")
            self._build(entries)
            self._signature = signature
        if self._reducer is not None:
            if join is not None:
                _torch.set_forward_pass_work_handle(self._reducer, *join)
            self._prepare()
        self.is_running = True

    def add(self, parameter: Tensor) -> None:
        """Notes an accumulated gradient. In a reduction, this may start the all-reduce of its bucket."""
        self._uses[id(parameter)] = _Use.CURRENT_PASS if self.is_running else _Use.LOCAL_PASS
        index = self._indices.get(id(parameter))
        if not self.is_running or index is None:
            return
        if index in self._ready:  # as when two reentrant checkpoints share it
            self._has_late_gradient = True
        elif self._overlaps and not self._entries[index].is_sparse and not _is_sparse(parameter.grad):
            self._mark_ready(index)

    def finish(self) -> None:
        """Collective. Afterwards, parameters that any process has used hold the averaged gradients."""
        while self._reducer is not None and not self._try_to_finish():
            self._overlaps = False
            self._prepare()
        self._uses.clear()
        self.is_running = False

    def has_missed(self, parameter: Tensor) -> bool:
        """Whether no averaging backward pass has reached the parameter since ``forget_reached``."""
        return id(parameter) in self._indices and id(parameter) not in self._reached

    def forget_reached(self) -> None:
        self._reached.clear()

    def contribute_zeros(self, model: nn.Module) -> None:
        """Takes part in a reduction with zeros, for a process without batches. Its own gradients stay."""

        def reduce(_: Tensor) -> None:  # the reducer works only inside a backward pass
            self.start(model)
            self.finish()

        own = [(parameter, parameter.grad) for parameter in model.parameters()]
        try:
            for parameter, _ in own:
                parameter.grad = None
            with torch.enable_grad():
                leaf = torch.zeros((), device="cpu", requires_grad=True)
                leaf.register_hook(reduce)  # type: ignore[no-untyped-call]
                leaf.backward()  # type: ignore[no-untyped-call]
        finally:
            for parameter, gradient in own:
                parameter.grad = gradient

    def reset(self) -> None:
        """Frees the reducer, also after a backward pass that has failed. The next ``start`` builds one."""
        self._reducer, self._signature, self.is_running = None, [], False

    def _entries_of(self, model: nn.Module) -> list[_Reduced]:
        """Lists the parameters to reduce. Newly frozen ones stay, so alternating builds no new reducer."""
        sparse: dict[Tensor, bool] = {}
        for path, module in model.named_modules():
            for name, parameter in module.named_parameters(recurse=False):
                if f"{path}.{name}" not in self._ignored:  # DDP's spelling, also where the path is empty
                    is_table = isinstance(module, nn.Embedding | nn.EmbeddingBag)
                    sparse.setdefault(parameter, is_table and bool(module.sparse))
        return [
            _Reduced(position, parameter, is_sparse)
            for position, (parameter, is_sparse) in enumerate(sparse.items())
            if parameter.is_leaf and (parameter.requires_grad or id(parameter) in self._indices)
        ]

    def _build(self, entries: list[_Reduced]) -> None:
        """Builds the reducer. As in DDP, it starts with one bucket, then follows the gradients' order."""
        self._reducer, self._entries = None, entries
        parameters, sparse = [entry.parameter for entry in entries], [entry.is_sparse for entry in entries]
        self._indices = {id(parameter): index for index, parameter in enumerate(parameters)}
        if not entries:
            return
        buckets, limits = _torch.assign_buckets(parameters, [sys.maxsize], sparse)
        group = self._group.gloo if any(sparse) else self._group.for_tensors(parameters)
        frozen = [parameter.requires_grad_() for parameter in parameters if not parameter.requires_grad]
        try:
            self._reducer = dist.Reducer(
                parameters, buckets[::-1], limits[::-1], group, sparse, _BUCKET_BYTES
            )
        finally:
            for parameter in frozen:
                parameter.requires_grad_(False)
        _torch.remove_autograd_hooks(self._reducer)
        _torch.require_manual_finalization(self._reducer, True)
        if self._comm_hook is not None:
            _torch.register_comm_hook(self._reducer, *self._comm_hook)

    def _prepare(self) -> None:
        self._reducer.prepare_for_forward()
        _torch.rebuild_buckets(self._reducer)
        self._reducer.prepare_for_backward([])
        self._ready, self._has_late_gradient = set(), False
        for index, (_, parameter, is_sparse) in enumerate(self._entries):
            if not parameter.requires_grad and parameter.grad is None and not is_sparse:
                self._mark_ready(index)  # it would hold up its bucket and all later ones

    def _mark_ready(self, index: int) -> None:
        self._ready.add(index)
        _torch.autograd_hook(self._reducer, index)

    def _try_to_finish(self) -> bool:
        """Ends the reduction. Returns False, and leaves gradients local, if one grew after it was sent."""
        parameters = [entry.parameter for entry in self._entries]
        local = [parameter.grad for parameter in parameters]
        for index, entry in reversed(list(enumerate(self._entries))):
            if index not in self._ready:
                entry.parameter.grad = _in_expected_layout(entry)
                self._mark_ready(index)
        own_uses = [
            _Use.NONE if gradient is None else self._uses.get(id(each), _Use.NONE)
            for each, gradient in zip(parameters, local, strict=True)
        ]
        is_late, *flags = self._group.maximum([self._has_late_gradient, *own_uses, *map(_is_sparse, local)])
        uses, sparse = flags[: len(parameters)], flags[len(parameters) :]
        self._reached |= {
            id(each) for each, use in zip(parameters, uses, strict=True) if use == _Use.CURRENT_PASS
        }
        untouched = [index for index, use in enumerate(uses) if is_late or use == _Use.NONE]
        for index in untouched:
            parameters[index].grad = None  # or the reducer would write to it
        _torch.finalize_backward(self._reducer)
        for parameter, is_sparse in zip(parameters, sparse, strict=True):
            if parameter.grad is not None and parameter.grad.is_sparse != is_sparse:
                parameter.grad = parameter.grad.to_sparse(1) if is_sparse else parameter.grad.to_dense()
        for index in untouched:
            parameters[index].grad = local[index]
        return not is_late


def _is_sparse(gradient: Tensor | None) -> bool:
    return gradient is not None and gradient.is_sparse


def _in_expected_layout(entry: _Reduced) -> Tensor | None:
    """Returns the gradient in the reducer's layout. A sparse one is a copy, as the reducer overwrites it."""
    parameter, gradient = entry.parameter, entry.parameter.grad
    if not entry.is_sparse:
        return None if gradient is None else gradient.to_dense()
    if gradient is None:
        rows = torch.empty(1, 0, dtype=torch.int64, device=parameter.device)
        values = parameter.new_empty(0, *parameter.shape[1:])
        return torch.sparse_coo_tensor(rows, values, parameter.shape, check_invariants=True)
    return gradient.clone() if gradient.is_sparse else gradient.to_sparse(1)
