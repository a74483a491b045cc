"""Records an operator that a worker runs, so that the script can repeat it. See ``history``."""

import itertools
import weakref
from collections.abc import Collection, Sequence
from typing import Any

import torch
from torch import Tensor

from .._convert.ir.graph import invoke, map_leaves
from .._convert.module.modes import plain_operators
from .._tensors import mapped
from .handle import Handle, View
from .history import Contents
from .operands import StoredView
from .results import OperatorInfo
from .storage import RemoteStorage

_serials = itertools.count()


class RecordedOperator:
    """Keeps no storage alive. An operator that ignores its operands' values has no ``inputs``."""

    def __init__(
        self,
        info: OperatorInfo,
        values: list[Any],
        views: list[View],
        inputs: list[Contents],
        device: torch.device,
    ) -> None:
        self.serial, self.inputs = next(_serials), inputs
        self._info, self._views, self._device = info, views, device
        self._arguments = map_leaves(values, lambda leaf: Tensor if isinstance(leaf, Tensor) else leaf)
        self._written: dict[Contents, weakref.ref[Contents]] = {}  # what these inputs have become
        self._results: list[tuple[int, View, weakref.ref[Contents]]] = []  # with their places among all

    def note_results(
        self,
        operands: Sequence[StoredView],
        written: Collection[RemoteStorage],
        made: Sequence[Handle | None],
    ) -> None:
        """Makes it the origin of the storages that it has written and made."""
        for (held, _), before in zip(operands, self.inputs, strict=True):
            if held in written and before not in self._written:
                held.origin = Contents(None, self)
                self._written[before] = weakref.ref(held.origin)
        for index, handle in enumerate(made):
            if handle is not None:
                handle.held.origin = Contents(None, self)
                self._results.append((index, handle.held_view, weakref.ref(handle.held.origin)))

    def repeat(self) -> None:
        with plain_operators():
            memory = {each: self._memory_of(each) for each in self.inputs}
            found = self._invoke([memory[each] for each in self.inputs])
            for before, after in self._written.items():
                _fill(after(), memory[before])
            for index, view, reference in self._results:
                if (contents := reference()) is not None:
                    values = mapped.empty_in_file(view.end)
                    if (result := found[index]) is not None:
                        view.on(values).copy_(result)
                    _fill(contents, values)

    def _memory_of(self, contents: Contents) -> Tensor:
        assert contents.values is not None
        return contents.values.to(self._device, copy=contents in self._written)

    def _invoke(self, memory: list[Tensor]) -> list[Tensor | None]:
        """Returns the results that are no arguments, as a flat list."""
        blanks = (
            torch.empty_strided(view.shape, view.strides, dtype=view.dtype, device=self._device)
            for view in self._views
        )
        info, tensors = self._info, map(View.on, self._views, memory) if memory else blanks
        found = invoke(
            info.op, map_leaves(self._arguments, lambda leaf: next(tensors) if leaf is Tensor else leaf)
        )
        returned = zip([found] if len(info.returned) == 1 else found or (), info.returned, strict=True)
        results = (each for each, argument in returned if argument is None)
        return [leaf for each in results for leaf in (each if isinstance(each, list | tuple) else [each])]


def _fill(contents: Contents | None, values: Tensor) -> None:
    if contents is not None:
        contents.values, contents.step = mapped.in_file(values, may_share=True), None


def record(
    info: OperatorInfo,
    values: list[Any],
    tensors: Sequence[Tensor],
    operands: Sequence[StoredView],
    device: torch.device,
) -> RecordedOperator | None:
    """Call it before the operator runs. Returns None unless the script can restore all of its operands."""
    inputs = [contents for held, _ in operands if (contents := held.contents()) is not None]
    if len(inputs) < len(operands):
        return None
    views = [each.view for each in operands] or list(map(View.of, tensors))
    return RecordedOperator(info, values, views, inputs, device)
