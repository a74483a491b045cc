"""Gives the results of a call the strides and the shared memory that they have in PyTorch.

The workers compute one output for each piece of memory. Results that share it are views of that output, which
the script takes after the call, so autograd treats them as it does the model's own. Views of an argument or
of the module's tensors are taken from those tensors themselves.
"""

import functools
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from torch import Tensor

from ..capture.functional_graph import Slot
from ..capture.recorder import Recorder
from ..ir import sizes
from ..ir.graph import Node, Size, Value, aten, invoke, map_leaves
from ..ir.sizes import Expr
from ..rejection import unsupported

_OVERLAPPING = ("as_strided", "expand", "unfold")  # several elements of such a view may share one address


class Leaf(NamedTuple):
    """A part of a result. ``kind`` is ``output``, ``view``, ``input``, ``argument`` or ``number`` with an
    index, ``tensor`` with a name, or ``object`` with the object.
    """

    kind: str
    key: Any


class ResultView(NamedTuple):
    """The result ``place`` of ``node``, applied to ``base``. ``root`` is the leaf that owns the memory.

    ``value`` stands for it in the trace, where other outputs may depend on it.
    """

    base: Leaf
    root: Leaf
    node: Node
    place: int
    is_data: bool
    value: Value

    def take(self, base: Tensor, symbols: Mapping[str, int]) -> Tensor:
        if self.is_data:
            return base.data
        args = map_leaves(
            self.node.args[1:],
            lambda arg: sizes.evaluate(arg.expr, symbols) if isinstance(arg, Size) else arg,
        )
        found = invoke(self.node.op, [base, *args])
        return found if isinstance(found, Tensor) else found[self.place]


@dataclass
class ResultMemory:
    """The strides of a call's outputs, and the views among its results. A view comes after its base."""

    strides: dict[Value, tuple[Expr, ...]] = field(default_factory=dict)
    views: list[ResultView] = field(default_factory=list)

    def strides_at(self, value: Value, symbols: Mapping[str, int]) -> tuple[int, ...]:
        return _evaluated(self.strides[value], tuple(symbols.items()))

    def substitute(self, names: Mapping[str, Expr]) -> None:
        for value, strides in self.strides.items():
            self.strides[value] = tuple(sizes.substitute(stride, names) for stride in strides)
        for view in self.views:
            view.node.substitute(names)

    def adopt_order(self, value: Value, actual: Tensor) -> None:
        """Gives an output the memory order of PyTorch's kernel, which its fake form does not always have."""
        order = sorted(range(actual.dim()), key=lambda dim: (actual.stride(dim), -dim))
        inner = (order[: order.index(dim)] for dim in range(actual.dim()))
        self.strides[value] = tuple(sizes.product(value.shape[dim] for dim in dims) for dims in inner)

    def root_of(self, leaf: Leaf) -> Leaf:
        return self.views[leaf.key].root if leaf.kind == "view" else leaf

    def value_of(self, leaf: Leaf, outputs: Sequence[Value]) -> Value:
        """Returns the value of an output, or of a view."""
        if leaf.kind == "output":
            return outputs[leaf.key]  # type: ignore[no-any-return]
        return self.views[leaf.key].node.results[self.views[leaf.key].place]  # type: ignore[no-any-return]


@functools.lru_cache(maxsize=64)
def _evaluated(strides: tuple[Expr, ...], symbols: tuple[tuple[str, int], ...]) -> tuple[int, ...]:
    return tuple(sizes.evaluate(stride, dict(symbols)) for stride in strides)


def _key(slot: Slot) -> object:
    """Identifies a traced tensor. Copies of a block have the same numbers, and a copied tensor its value."""
    return slot.number, slot.value


class ResultFinder:
    """Divides the tensors that a traced call hands out into outputs and views.

    ``outputs`` tells for each whether it needs a gradient. ``existing`` returns the leaf of a tensor that
    was there before the call.
    """

    def __init__(self, recorder: Recorder, existing: Callable[[Slot], Leaf | None]) -> None:
        self.outputs: dict[Value, bool] = {}
        self.memory = ResultMemory()
        self._recorder, self._existing = recorder, existing
        self._taken: dict[object, Leaf] = {}
        self._copies: set[Leaf] = set()

    def find(self, results: Sequence[Tensor], buffers: Sequence[Tensor]) -> dict[int, Leaf]:
        """Returns a leaf for the id of each result, and of each new buffer that shares its memory."""
        leaves: dict[int, Leaf] = {}
        groups = defaultdict[object, dict[int, list[Slot]]](dict)
        tensors = {id(tensor): tensor for tensor in (*results, *buffers)}
        for key, tensor in tensors.items():
            self._recorder.value(tensor)  # takes its views again, after writes
            chain = self._recorder.snapshot(tensor).chain[::-1]
            for depth in reversed(range(len(chain))):
                if root := self._existing(chain[depth]):
                    leaves[key] = self._view(root, chain[depth + 1 :])
                    break
            else:
                groups[_key(chain[0])][key] = chain
        for tensor in buffers:  # one that is alone in its memory is stored without being an output
            alone = next((root for root, group in groups.items() if list(group) == [id(tensor)]), None)
            if alone and all(tensor is not each for each in results):
                self._note_strides(self._recorder.value(tensor), tensor)
                del groups[alone]
        for group in groups.values():
            chains = list(group.values())
            depth = _depth_of_output(chains)
            root = self._output(chains[0][depth], any(tensors[key].requires_grad for key in group))
            leaves |= {key: self._view(root, chain[depth + 1 :]) for key, chain in group.items()}
        for index, view in enumerate(self.memory.views):
            if view.value in self.outputs:  # an equal tensor in other memory has that value
                self.memory.views[index] = view._replace(value=view.node.results[view.place])
        return leaves

    def _output(self, slot: Slot, requires_grad: bool) -> Leaf:
        value, leaf = slot.value, Leaf("output", len(self.outputs))
        if not value.node or value in self.memory.strides:  # an equal tensor has other memory
            value = self._recorder.emit(aten.clone.default, value, value)
            self._copies.add(leaf)
        self.outputs[value] = requires_grad
        self._note_strides(value, slot.fake)
        return leaf

    def _note_strides(self, value: Value, fake: Tensor) -> None:
        strides = tuple(map(self._recorder.symbols.any_expr, fake.stride()))
        is_expanded = any(
            stride == 0 and size != 1 for stride, size in zip(strides, value.shape, strict=True)
        )
        if is_expanded or sizes.depends_on_data(strides):  # the check finds their order
            strides = tuple(sizes.product(value.shape[dim + 1 :]) for dim in range(len(strides)))
        self.memory.strides[value] = strides

    def _view(self, root: Leaf, slots: Sequence[Slot]) -> Leaf:
        leaf, views = root, self.memory.views
        for slot in slots:
            assert slot.view is not None
            if len(slot.view.inputs) > 1:
                raise unsupported("", "it returns a view that depends on the data", "return a copy")
            if (slot.is_data or slot.view.name == "detach") and slot.tensor.requires_grad:
                raise unsupported("", "it returns a detached view with a new gradient", "return a copy")
            if _key(slot) not in self._taken:
                base = slot.view.args[0]
                own = self.memory.value_of(leaf, list(self.outputs)) if root.kind == "output" else base
                node = slot.view.copy({base: own})
                is_traced = (
                    root.kind == "output" and root not in self._copies and slot.value.node is slot.view
                )
                value = slot.value if is_traced else node.results[slot.index]
                views.append(ResultView(leaf, root, node, slot.index, slot.is_data, value))
                self._taken[_key(slot)] = Leaf("view", len(views) - 1)
            leaf = self._taken[_key(slot)]
        return leaf


def _depth_of_output(chains: Sequence[Sequence[Slot]]) -> int:
    """Finds the last tensor that all of these chains of views pass, and whose elements do not overlap."""
    depth = 0
    for slots in zip(*(chain[1:] for chain in chains), strict=False):
        if len(set(map(_key, slots))) > 1 or (slots[0].view and slots[0].view.name in _OVERLAPPING):
            break
        depth += 1
    return depth
