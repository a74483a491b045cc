"""Guards the functions, switches and registries of libraries that a traced pass names.

A script may patch any of them between two calls. A library's other data is its own, such as a cache.
"""

import builtins
import enum
import gc
import sys
import types
from typing import Any

from torch import Tensor
from torch.nn import Module

from ..module.guards import CONTAINERS, IMMUTABLE_TYPE, MISSING, Guards, is_array
from .bytecode import names_in
from .namespaces import Computed
from .packages import WRAPPERS, absolute_name, is_users
from .watcher import Watcher

_Variables = dict[str, Any]
_CONSTANTS = (bool, int, float, str, enum.Enum, type(None))
# Operators and calls reach these methods without naming them.
_OPERATORS = [name for name in dir(Tensor) if name.startswith("__") and callable(getattr(Tensor, name))]
_SPECIAL = ["__call__", "__getattr__", "__getattribute__", "__getitem__"]


class LibraryState:
    """Guards each name that a running function mentions, in each namespace that such a name leads to."""

    def __init__(self, watcher: Watcher, guards: Guards) -> None:
        self._watcher, self._guards = watcher, guards
        self._names = dict[str, bool]()  # True for those in the user's code
        self._namespaces: list[tuple[str, _Variables, type | None]] = []
        self._visited: dict[int, object] = {}
        self._data: list[tuple[_Variables, str, object]] = []
        for kind in (Tensor, Module):
            self._visit(kind.__name__, kind)

    def add_function(self, code: types.CodeType, scope: _Variables, is_users: bool) -> None:
        names, prefix = names_in(code), scope.get("__name__")
        for name in names.variables:
            if name not in scope:
                self._read(name, vars(builtins), name, is_users)
            elif is_users:  # the watcher guards the variable itself
                self._follow(name, scope[name])
            else:
                self._read(f"{prefix}.{name}", scope, name, is_users)
        for name in names.imports:
            self._follow(name, sys.modules.get(absolute_name(name, scope)))
        owner = code.co_qualname.partition(".")[0]
        self._follow(owner, scope.get(owner))
        for name in (code.co_name, *names.attributes):
            if name not in self._names or is_users > self._names[name]:
                self._names[name] = is_users
                for namespace in list(self._namespaces):
                    self._read_attribute(*namespace, name)

    def finish(self) -> None:
        """Drops the guards of data that the pass has changed, which is the library's own state."""
        for variables, name, value in self._data:
            if variables.get(name, MISSING) is not value:
                self._guards.discard(variables, name)

    def _read_attribute(self, label: str, variables: _Variables, kind: type | None, name: str) -> None:
        if kind is Tensor and name == "data":  # Millrace wraps it when it needs to
            return
        if kind is Module and name in ("__getattribute__", "__setattr__"):  # the watcher guards its own
            return
        if name == "__getattribute__" and not (kind and issubclass(kind, Module)):
            return
        if name in variables or (kind and _has(kind, name)):  # a patch would hide the inherited one
            self._read(f"{label}.{name}", variables, name, self._names.get(name, False))

    def _read(self, label: str, variables: _Variables, name: str, by_user: bool) -> None:
        value = variables.get(name, MISSING)
        if issubclass(type(value), (*CONTAINERS, Tensor)) or is_array(value):
            if by_user:
                self._watcher.add_variable(label, variables, name)
            elif isinstance(value, dict | list):
                self._read_registry(label, variables, name)
            return
        self._guards.add(label, variables, name)
        if not callable(value):
            self._data.append((variables, name, value))
        if is_users(value):
            self._watcher.add(label, value)
        else:
            self._follow(label, value)

    def _read_registry(self, label: str, variables: _Variables, name: str) -> None:
        """Guards the functions in a container that has some, or is still empty."""
        container, functions = variables[name], _functions_in(variables[name])
        if id(container) not in self._visited and (functions or not container):
            self._visited[id(container)] = container
            self._guards.add(label, Computed(lambda *_: _functions_in(variables.get(name, ()))), name)
            for key, function in functions:
                if is_users(function):
                    self._watcher.add(f"{label}[{key!r}]", function)

    def _follow(self, label: str, value: object) -> None:
        kind = type(value)
        is_plain = issubclass(kind, (*_CONSTANTS, *CONTAINERS, *WRAPPERS, types.FunctionType, Tensor, Module))
        if not is_plain and not is_users(value):
            self._visit(label, value)

    def _visit(self, label: str, owner: Any) -> None:
        """Adds the attributes of a Python module, a class or an object as a namespace."""
        if id(owner) in self._visited:
            return
        self._visited[id(owner)] = owner
        if not issubclass(type(owner), type):
            if type(owner).__dictoffset__ and type(owner).__module__ != "typing":
                self._add_namespace(label, object.__getattribute__(owner, "__dict__"), None)
            self._visit(type(owner).__name__, type(owner))
        elif not owner.__flags__ & IMMUTABLE_TYPE:
            self._add_namespace(label, gc.get_referents(vars(owner))[0], owner)  # the dict itself
            for base in owner.__bases__:
                self._visit(base.__name__, base)

    def _add_namespace(self, label: str, variables: _Variables, kind: type | None) -> None:
        self._namespaces.append((label, variables, kind))
        special = _OPERATORS if kind is Tensor else _SPECIAL if kind else []
        for name in [*self._names, *special]:
            self._read_attribute(label, variables, kind, name)


def _has(kind: type, name: str) -> bool:
    return any(name in vars(base) for base in kind.__mro__)


def _functions_in(container: Any) -> list[tuple[object, object]]:
    items = dict.items(container) if isinstance(container, dict) else enumerate(container)
    return [item for item in list(items) if callable(item[1])]
