"""Gives every process the parameters and buffers of one of them, at the points where DDP does."""

import contextlib
import itertools
from collections.abc import Container, Iterator

import torch
from torch import Tensor, nn
from torch.utils.weak import WeakIdKeyDictionary

from ..._errors import invalid
from ..._quantized import QuantizedTensor, codes_of
from ..world import Group

_SMALL_BYTES = 1 << 20  # larger buffers are mostly constant tables, so they are sent only after a change


class Broadcasts:
    """Broadcasts the buffers before each training call that follows a synchronized one, as DDP does.

    A call that evaluates must not communicate, because one process may make it alone. It takes its values
    from a broadcast at the end of the last backward pass.
    """

    def __init__(self, model: nn.Module, group: Group, ignored: Container[str]) -> None:
        self.is_due = True  # DDP's require_forward_param_sync: the next call takes the source's buffers
        self._group, self._ignored = group, ignored
        self._is_owed = True  # the next training call broadcasts; calls that evaluate do not change this
        self._is_in_step = False  # between a synchronized training call and its backward pass
        self._kept: list[tuple[Tensor, Tensor, Tensor]] = []  # a buffer, its value then, and the source's
        self._large: dict[int, Tensor] = {}  # process 0's large buffers at the last broadcast, by position
        self._known = WeakIdKeyDictionary()  # parameters that have been broadcast
        if any(map(nn.parameter.is_lazy, [*model.parameters(), *model.buffers()])):
            raise invalid("lazy parameters cannot be broadcast; call the model once first")
        self.send_all(model, 0)

    def send_all(self, model: nn.Module, source: int) -> None:
        self._send_checked([*self._parameters(model), *self._buffers(model)], source)

    def new_parameters(self, model: nn.Module) -> list[Tensor]:
        """Returns the parameters that the script has added or replaced, which may differ by process."""
        return [parameter for parameter in self._parameters(model) if parameter not in self._known]

    def send_new_parameters(self, model: nn.Module, source: int) -> None:
        self._send_checked(self.new_parameters(model), source)

    def send_buffers(self, model: nn.Module, source: int) -> None:
        self._group.broadcast(self._buffers(model), source)

    @contextlib.contextmanager
    def around_call(self, model: nn.Module, trains: bool, synchronizes: bool) -> Iterator[None]:
        """Updates the buffers before a call. A process may repeat a failed call without the others."""
        is_collective = trains or self._is_in_step
        if is_collective and self._is_owed:
            self._pay(model, overwrites=self.is_due)
            self._is_owed = False
        elif self.is_due:
            self.take_kept()
        self._kept = []
        yield
        self.is_due = synchronizes
        if is_collective:
            self._is_owed = self._is_in_step = synchronizes

    def after_joined_call(self, synchronizes: bool) -> None:
        """Records a call under ``join``, where all are collective and the caller sends the buffers."""
        self.is_due = self._is_owed = synchronizes
        self._kept, self._is_in_step = [], False

    def before_reduction(self, model: nn.Module) -> None:
        """Joins the broadcast that other processes made in a call that trained there, but not here."""
        if self._is_owed and not self._is_in_step:
            self._pay(model, overwrites=False)

    def after_reduction(self, model: nn.Module) -> None:
        pairs = self._receive(model)
        if self._group.rank:
            self._kept = [
                (own, own.detach().clone(), new)
                for own, new in pairs
                if own.nbytes <= _SMALL_BYTES or not torch.equal(own, new)
            ]
        self._is_owed, self._is_in_step = True, False

    def take_kept(self) -> None:
        """Applies the last broadcast, except to buffers that the script has changed since."""
        for buffer, before, received in self._kept:
            if (buffer.device, buffer.dtype) == (before.device, before.dtype) and torch.equal(buffer, before):
                buffer.data.copy_(received)
        self._kept = []

    def _pay(self, model: nn.Module, overwrites: bool) -> None:
        """Takes part in the owed broadcast."""
        for own, new in self._receive(model, in_place=overwrites):
            if overwrites and self._group.rank and own is not new:
                own.data.copy_(new)

    def _receive(self, model: nn.Module, in_place: bool = False) -> list[tuple[Tensor, Tensor]]:
        """Returns each buffer with process 0's value, collectively. ``in_place`` overwrites small ones."""
        buffers = self._buffers(model)
        large = {index: each for index, each in enumerate(buffers) if each.nbytes > _SMALL_BYTES}
        flags = [not self._is_sent(self._large.get(index), each) for index, each in large.items()]
        changed = set(itertools.compress(large, self._group.maximum(flags) if large else ()))
        self._large = {index: self._large[index] for index in large.keys() - changed}
        sent = {
            index: each if in_place and index not in large else each.detach().clone()
            for index, each in enumerate(buffers)
            if index not in self._large
        }
        self._group.broadcast(list(sent.values()), 0)
        self._large |= {index: sent[index] for index in changed}
        values = sent | self._large
        return [(each, values[index]) for index, each in enumerate(buffers)]

    def _is_sent(self, last: Tensor | None, buffer: Tensor) -> bool:
        """Whether the last broadcast still serves for this buffer, as far as this process can tell."""
        if last is None or last.shape != buffer.shape:
            return False
        if (last.dtype, last.device) != (buffer.dtype, buffer.device):
            return False
        return self._group.rank > 0 or torch.equal(last, buffer)

    def _send_checked(self, tensors: list[Tensor], source: int) -> None:
        self._group.check_equal(enumerate(map(codes_of, tensors)), "parameters or buffers")
        self._group.broadcast([each for each in tensors if not isinstance(each, QuantizedTensor)], source)
        for tensor in tensors:
            if isinstance(tensor, QuantizedTensor):  # its codes may be in a read-only mapping
                self._group.broadcast([codes := tensor.codes.clone()], source)
                if not codes.equal(tensor.codes):
                    tensor.data = tensor.with_codes(codes)
            if isinstance(tensor, nn.Parameter):
                self._known[tensor] = True

    def _parameters(self, model: nn.Module) -> list[Tensor]:
        """Returns the parameters, except lazy ones and the tensors that ``functional_call`` swaps in."""
        return [
            parameter
            for name, parameter in model.named_parameters()
            if name not in self._ignored
            and isinstance(parameter, nn.Parameter)
            and not nn.parameter.is_lazy(parameter)
        ]

    def _buffers(self, model: nn.Module) -> list[Tensor]:
        return [
            buffer
            for name, buffer in model.named_buffers()
            if name not in self._ignored and not nn.parameter.is_lazy(buffer)
        ]
