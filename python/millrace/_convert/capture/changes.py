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
from .namespaces import Cell, Memory, Namespace

Setting = tuple[dict[str, object], str, object]
"""An object's attribute that was None, and the number or text that the model gave it on first use."""


@contextlib.contextmanager
def restoring_settings(settings: Sequence[Setting]) -> Iterator[None]:
    before = [(namespace, name, namespace[name]) for namespace, name, _ in settings]
    try:
        yield
    finally:
        for namespace, name, value in before:
            namespace[name] = value


@contextlib.contextmanager
def applied_settings(settings: Sequence[Setting]) -> Iterator[None]:
    with restoring_settings(settings):
        for namespace, name, value in settings:
            namespace[name] = value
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

    def keep_variable(self, label: str, namespace: Namespace | Cell, name: str, value: object) -> None:
        if (id(namespace), name) not in self._variables:
            self._variables[id(namespace), name] = (label, namespace, name, value)
            self._shared.append(lambda: namespace.get(name, MISSING))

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
            all(
                namespace.get(name, MISSING) is value
                for _, namespace, name, value in self._variables.values()
            )
            and all(_has_items(namespace, items_of(before)) for _, namespace, before in self._objects)
            and all(itertools.starmap(_has_items, self._filled))
            and not any(self._empty)
        )

    def keep_names(self, label: str, namespace: Namespace) -> None:
        """Notes the names in a namespace, so that new ones can be removed."""
        self._names.append(
            (label, namespace, {n for n in list(namespace) if namespace.get(n, MISSING) is not MISSING})
        )

    def undo_variables(self) -> list[str]:
        """Restores global, closure and class variables. Returns the labels of those that had changed."""
        changed = []
        for label, namespace, name, value in reversed(self._variables.values()):
            if namespace.get(name, MISSING) is not value:
                changed.append(label)
                namespace[name] = value
        for label, namespace, before in self._names:
            for name in data_names(namespace) - before:
                changed.append(f"{label}.{name}")
                del namespace[name]
        return changed

    def undo(self) -> tuple[list[str], list[Setting]]:
        """Restores everything. Returns the labels of what had changed, and the settings made on first use."""
        changed, settings = [], list[Setting]()
        for namespace, name, value in reversed(self.flags):
            namespace[name] = value
            if value is MISSING:
                del namespace[name]
        for label, snapshot in reversed(self.modules):
            changed.append(label)
            snapshot.restore()
        for label, namespace, before in self._objects:
            for name in namespace.keys() | before.keys():
                old, new = before.get(name, MISSING), namespace.get(name, MISSING)
                if old is None and isinstance(new, int | float | str):
                    settings.append((namespace, name, new))
                elif old is not new:
                    changed.append(f"{label}.{name}")
                if old is MISSING:
                    del namespace[name]
                elif old is not new:
                    namespace[name] = old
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


def data_names(namespace: Namespace) -> set[str]:
    """Returns the names in a namespace, without those of functions, classes and imported modules."""
    values = {name: namespace.get(name, MISSING) for name in list(namespace) if not name.startswith("__")}
    return {
        name
        for name, value in values.items()
        if not (value is MISSING or callable(value) or isinstance(value, types.ModuleType))
    }
