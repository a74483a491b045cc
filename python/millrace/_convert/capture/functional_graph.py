"""A graph without mutation, and the value that each traced tensor has in it after writes through views."""

import itertools
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from torch import Tensor

from ... import _torch
from ..._errors import Error
from ..ir import sizes
from ..ir.custom_gradient import straight_through
from ..ir.graph import Argument, ModuleCall, Node, Operator, Value, aten, bind
from ..rejection import source_line, unsupported
from .data_sizes import DataSizes
from .symbolic import Symbols

ALIASES = {"alias", "detach", "lift_fresh"}


@dataclass(eq=False)
class Slot:
    """A traced tensor's current value. A view is output ``index`` of ``view`` applied to ``parent``."""

    tensor: Tensor  # held, so that its id stays unique
    fake: Tensor
    value: Value
    parent: "Slot | None" = None
    view: Node | None = None
    index: int = 0
    is_data: bool = False  # it is another tensor's ``data``, so autograd does not count writes into it
    number: int = field(default_factory=itertools.count().__next__)

    @property
    def chain(self) -> list["Slot"]:
        """This slot, and those that it is a view of."""
        return [self, *self.parent.chain] if self.parent else [self]

    @property
    def root(self) -> "Slot":
        return self.parent.root if self.parent else self

    def copy(self) -> "Slot":
        return replace(self, parent=self.parent and self.parent.copy())


class FunctionalGraph:
    """Holds the nodes so far, and each tensor's ``Slot``. A write becomes new values of all its aliases.

    Real tensors are only read: ``adopt`` gives each its value. With ``keeps_detach`` the graph stops
    gradients where the code does.
    """

    def __init__(self, symbols: Symbols, keeps_detach: bool, adopt: Callable[[Tensor], Value] | None) -> None:
        self.symbols = symbols
        self.nodes: list[Node] = []
        self.scope: tuple[ModuleCall, ...] = ()
        self.function = 0
        self.in_custom_function = False
        self.keeps_detach = keeps_detach
        self.overwritten: list[Value] = []  # through ``data``
        self.written: list[Value] = []  # the values that any write has replaced
        self._adopt = adopt
        self._slots: dict[int, Slot] = {}
        self._sources: list[tuple[Tensor, Value]] = []
        self._data_sizes = DataSizes(self.emit)

    @property
    def path(self) -> str:
        return self.scope[-1].path if self.scope else ""

    def reject(self, reason: str, advice: str) -> Error:
        return unsupported(self.path, reason, advice, source_line())

    def given(self, value: Value) -> Tensor:
        """Makes a fake tensor that stands for an input of the graph."""
        with _torch.disable_current_modes():
            fake = self.symbols.empty(value.shape, value.dtype)
        self._slots[id(fake)] = Slot(fake, fake, value)
        self._sources.append((fake, value))
        return fake

    def knows(self, tensor: Tensor) -> bool:
        return id(tensor) in self._slots

    def is_current(self, tensor: Tensor) -> bool:
        """Whether the tensor is known, and ``value`` would not have to take a view again."""
        chain = self._slots[id(tensor)].chain if self.knows(tensor) else []
        return bool(chain) and all(
            not (each.parent and each.view) or each.parent.value is each.view.args[0] for each in chain
        )

    def order_of(self, tensor: Tensor) -> int:
        """Returns a number by which known tensors sort in the order in which they became known."""
        return self._slots[id(tensor)].number

    def snapshot(self, tensor: Tensor) -> Slot:
        return self._slots[id(tensor)].copy()

    def bind(self, fake: Tensor, slot: Slot) -> None:
        """Makes a new fake tensor known, with the value and the parents of this slot."""
        self._slots[id(fake)] = replace(slot, tensor=fake, fake=fake)

    def value(self, tensor: Tensor) -> Value:
        return self._current(self._slot(tensor))

    def assign(self, tensor: Tensor, value: Value, in_place: bool) -> None:
        """Gives the tensor another value; with ``in_place``, also the tensors that it is a view of."""
        slot = self._slot(tensor)
        if in_place:
            self._write(slot, value)
        else:
            self._slots[id(tensor)] = Slot(tensor, slot.fake, value)

    def data_of(self, tensor: Tensor) -> Tensor:
        data = tensor.data
        self._slot(data).is_data = True
        return data

    def adopted_values(self) -> list[Value]:
        """Returns the current values of the real tensors that have been read."""
        return [slot.value for slot in self._slots.values() if slot.fake is not slot.tensor]

    def gradient_sources(self) -> list[Value]:
        """Returns the inputs and weights that need a gradient."""
        return [value for tensor, value in self._sources if tensor.requires_grad]

    def emit(self, op: Operator, like: Value, *args: Argument, **kwargs: Argument) -> Value:
        """Appends a node whose one result has the dtype and shape of ``like``."""
        result = Value(like.dtype, like.shape)
        self.nodes.append(Node(op, bind(op, args, kwargs), [result], self.scope, self.function))
        return result

    def _slot(self, tensor: Tensor) -> Slot:
        if id(tensor) not in self._slots:
            assert self._adopt is not None
            value = self._adopt(tensor)
            fake = tensor
            if not isinstance(tensor, _torch.FakeTensor):
                with _torch.disable_current_modes():
                    fake = self.symbols.fakes.empty(tensor.shape, tensor.dtype, tensor.stride())
            self._slots[id(tensor)] = Slot(tensor, fake, value)
            self._sources.append((tensor, value))
        return self._slots[id(tensor)]

    def _current(self, slot: Slot) -> Value:
        """Returns the slot's value. Takes a view again if its parent has been written since."""
        if slot.parent is not None and slot.view is not None:
            parent = self._current(slot.parent)
            if parent is not slot.view.args[0]:
                slot.view = slot.view.copy({slot.view.args[0]: parent})
                slot.view.scope = self.scope
                slot.value = self._append(slot.view)[slot.index]
        return slot.value

    def _append(self, node: Node) -> list[Value]:
        if node.name in ALIASES and not (node.name == "detach" and self.keeps_detach):
            return [node.args[0]]
        written = node.args[0].node if node.name == "slice" and self.in_custom_function else None
        if written and written.name == "slice_scatter" and written.args[2:] == node.args[1:]:
            return [written.args[1]]  # so that a scratch buffer drops out of the graph
        self.nodes.append(node)
        self._data_sizes.add(node)
        return node.results

    def _shape_argument(self, shape: Sequence[sizes.Expr]) -> list[Argument]:
        return list(map(self._data_sizes.argument, shape))

    def _write(self, slot: Slot, value: Value, hidden: bool = False) -> None:
        """Writes a value. Gradients pass unchanged through ``hidden`` writes (``no_grad`` or ``data``)."""
        parent, view = slot.parent, slot.view
        if parent is None:
            self.written.append(slot.value)
        if slot.is_data:
            self.overwritten.append(self._current(slot.root))
        if parent is not None and view is not None:
            is_detached = self.keeps_detach and view.name == "detach"
            self._write(parent, self._scatter(slot, self._current(parent), value), hidden or is_detached)
            if not is_detached:
                return
            # A detached tensor shares its parent's memory, but has a gradient history of its own.
            slot.view = view.copy({view.args[0]: self._current(parent)})
        if hidden and slot.tensor.requires_grad:
            marker = straight_through(self.emit(aten.detach.default, slot.value, value), slot.value)
            marker.scope, marker.function = self.scope, self.function
            (value,) = self._append(marker)
        slot.value = value

    def _scatter(self, slot: Slot, base: Value, part: Value) -> Value:
        """Returns ``base`` with ``part`` in place of the slot's view."""
        assert slot.view is not None
        name = slot.view.name
        rest: Sequence[Any] = slot.view.args[1:]
        if name in ALIASES:
            return part
        if name in ("reshape", "unsqueeze"):
            return self.emit(aten.reshape.default, base, part, self._shape_argument(base.shape))
        if name in ("t", "transpose"):
            return self.emit(slot.view.op, base, part, *rest)
        if name == "permute":
            order = [dim % len(rest[0]) for dim in rest[0]]
            return self.emit(aten.permute.default, base, part, [order.index(dim) for dim in sorted(order)])
        if name == "unbind":
            name, rest = "select", [rest[0], slot.index]
        elif name in ("split", "split_with_sizes"):
            widths = [piece.shape[rest[1]] for piece in slot.view.results[: slot.index + 1]]
            bounds = self._shape_argument([("add", 0, *widths[:-1]), ("add", *widths)])
            name, rest = "slice", [rest[1], *bounds]
        if name not in ("slice", "select", "diagonal"):
            raise self.reject(f"it writes into a view made by {name}", "compute a new tensor instead")
        return self.emit(getattr(aten, f"{name}_scatter").default, base, base, part, *rest)
