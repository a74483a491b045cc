"""Finds and undoes the changes to the variables and objects that a model's code has reached."""

import contextlib
import itertools
import operator
import types
from collections.abc import Callable, Iterator, Sequence
from contextvars import ContextVar
from typing import Any

from ..module import state
from ..module.guards import MISSING, is_array, items_of, refill
from .holders import Cell, Memory, Namespace

Setting = tuple[dict[str, object], str, object]
"""An object's attribute that was None, and the number or text that the model gave it on first use."""


@contextlib.contextmanager
def restoring_settings(settings: Sequence[Setting]) -> Iterator[None]:
    before = [(holder, name, holder[name]) for holder, name, _ in settings]
    try:
        yield
    finally:
        for holder, name, value in before:
            holder[name] = value


@contextlib.contextmanager
def applied_settings(settings: Sequence[Setting]) -> Iterator[None]:
    with restoring_settings(settings):
        for holder, name, value in settings:
            holder[name] = value
        yield


class Changes:
    """Holds earlier states, most of them with a label for messages. A ``Watcher`` adds them."""

    def __init__(self) -> None:
        self.flags: list[tuple[dict[str, object], str, object]] = []  # which are restored silently
        self.modules: list[tuple[str, state.ModuleSnapshot]] = []  # outside the roots, and assigned to
        self._objects: list[tuple[str, dict[str, object], dict[str, object]]] = []
        self._variables: dict[tuple[int, str], tuple[str, Namespace | Cell, str, object]] = {}
        self.memories: list[tuple[str, Memory, bytes]] = []
        self.contents: list[tuple[str, Any, list[Any]]] = []  # of containers and NumPy arrays
        self._names: list[tuple[str, Namespace, set[str]]] = []
        self._filled: list[tuple[Any, list[object]]] = []
        self._empty: list[object] = []  # most are the hooks of modules
        self._shared: list[Callable[[], object]] = []  # each reads a variable, or an object's attributes

    def keep_variable(self, label: str, holder: Namespace | Cell, name: str, value: object) -> None:
        if (id(holder), name) not in self._variables:
            self._variables[id(holder), name] = (label, holder, name, value)
            self._shared.append(lambda: holder.get(name, MISSING))

    def keep_object(self, label: str, attributes: dict[str, object]) -> None:
        self._objects.append((label, attributes, dict(attributes)))
        self._shared.append(lambda: list(attributes.values()))

    def keep_container(self, label: str, container: Any, is_variable: bool) -> None:
        """A ``variable`` may be read by any code. Each read of a module's attribute is seen."""
        self.contents.append((label, container, items := items_of(container)))
        if items:
            self._filled.append((container, items))
        else:
            self._empty.append(container)
        if is_variable:
            self._shared.append(lambda: items_of(container))

    def keep_context(self, variable: ContextVar[object]) -> None:
        self._shared.append(lambda: variable.get(None))

    def shared_values(self, count: int | None) -> list[object]:
        """Returns the present values of the variables and objects, or of the first ``count`` to be kept."""
        return [read() for read in self._shared[:count]]

    def is_unchanged(self) -> bool:
        """Whether the variables, objects and containers are as they were when they were kept."""
        return (
            all(holder.get(name, MISSING) is value for _, holder, name, value in self._variables.values())
            and all(_has_items(holder, items_of(before)) for _, holder, before in self._objects)
            and all(itertools.starmap(_has_items, self._filled))
            and not any(self._empty)
        )

    def keep_names(self, label: str, holder: Namespace) -> None:
        """Notes the names in a namespace, so that new ones can be removed."""
        self._names.append(
            (label, holder, {n for n in list(holder) if holder.get(n, MISSING) is not MISSING})
        )

    def undo_variables(self) -> list[str]:
        """Restores global, closure and class variables. Returns the labels of those that had changed."""
        changed = []
        for label, holder, name, value in reversed(self._variables.values()):
            if holder.get(name, MISSING) is not value:
                changed.append(label)
                holder[name] = value
        for label, holder, before in self._names:
            for name in data_names(holder) - before:
                changed.append(f"{label}.{name}")
                del holder[name]
        return changed

    def undo(self) -> tuple[list[str], list[Setting]]:
        """Restores everything. Returns the labels of what had changed, and the settings made on first use."""
        changed, settings = [], list[Setting]()
        for holder, name, value in reversed(self.flags):
            holder[name] = value
            if value is MISSING:
                del holder[name]
        for label, snapshot in reversed(self.modules):
            changed.append(label)
            snapshot.restore()
        for label, holder, before in self._objects:
            for name in holder.keys() | before.keys():
                old, new = before.get(name, MISSING), holder.get(name, MISSING)
                if old is None and isinstance(new, int | float | str):
                    settings.append((holder, name, new))
                elif old is not new:
                    changed.append(f"{label}.{name}")
                if old is MISSING:
                    del holder[name]
                elif old is not new:
                    holder[name] = old
        changed += self.undo_variables()
        for label, memory, content in self.memories:
            if memory.get() != content:
                changed.append(label)
                memory.restore(content)
        for label, container, items in self.contents:
            if is_array(container):
                if container.tobytes() != items[0].tobytes():
                    changed.append(label)
                    container[...] = items[0]
            elif not _has_items(container, items):
                changed.append(label)
                pairs = zip(items, items[len(items) // 2 :], strict=False)
                refill(container, pairs if isinstance(container, dict) else items)
        return changed, settings


def _has_items(container: Any, items: list[object]) -> bool:
    return len(now := items_of(container)) == len(items) and all(map(operator.is_, now, items))


def data_names(holder: Namespace) -> set[str]:
    """Returns the names in a namespace, without those of functions, classes and imported modules."""
    values = {name: holder.get(name, MISSING) for name in list(holder) if not name.startswith("__")}
    return {
        name
        for name, value in values.items()
        if not (value is MISSING or callable(value) or isinstance(value, types.ModuleType))
    }
