"""Finds the attributes and variables that a model's code reads and changes while it is traced."""

import argparse
import contextlib
import dis
import enum
import functools
import operator
import sys
import threading
import types
from collections.abc import Iterator, Mapping
from typing import Any

import torch
from torch import Tensor
from torch.nn import Module

from .guards import CONTAINERS, MISSING, Guards, items_of

_REGISTRIES = ("_parameters", "_buffers", "_modules")
# Their global variables are registries and caches, which no script changes between steps.
_LIBRARIES = {*sys.stdlib_module_names, "accelerate", "millrace", "numpy", "peft", "torch", "transformers"}
_IMMUTABLE_TYPE = 1 << 8


def package_of(thing: Any) -> str:
    """The top-level package that defines a function, or the class of any other object."""
    while isinstance(thing, functools.partial):
        thing = thing.func
    owner = thing if isinstance(thing, type | types.FunctionType | types.MethodType) else type(thing)
    return str(owner.__module__).partition(".")[0]


class Watcher:
    """Adds to ``guards`` while it is entered, by replacing the attribute access of the watched classes.

    An object is watched from the moment that it is read, so this follows references to any depth.
    ``assigned`` holds the attributes of modules that were assigned, by the module's id.
    """

    def __init__(self, guards: Guards, roots: Mapping[str, Any]) -> None:
        self.assigned: dict[tuple[int, str], None] = {}
        self._guards, self._roots = guards, roots
        self._watched: dict[int, tuple[str, Any]] = {}
        self._contents: list[tuple[str, Any, list[Any]]] = []
        self._classes: set[type] = set()
        self._patches = contextlib.ExitStack()
        self._thread: int | None = None  # None while this class itself reads

    def __enter__(self) -> "Watcher":
        original = Module.__setattr__

        def assign(module: Module, name: str, value: Any) -> None:
            if id(module) in self._watched:
                self.assigned[id(module), name] = None
            original(module, name, value)

        self._replace(Module, "__setattr__", assign)
        for label, root in self._roots.items():
            self._watch(label, root)
        self._thread = threading.get_ident()
        return self

    def __exit__(self, *exception: object) -> None:
        self._thread = None
        self._patches.close()

    def label_of(self, thing: Any) -> str | None:
        """Its name, if it was there before and has been read."""
        return self._watched.get(id(thing), (None,))[0]

    def undo_changes(self) -> list[str]:
        """Restores the watched containers and objects other than modules, and names the changed ones."""
        changed = []
        for label, container, items in self._contents:
            if isinstance(container, types.CellType):
                if _Cell(container).get("", MISSING) is not items[0]:
                    changed.append(label)
                    container.cell_contents = items[0]
            elif len(now := items_of(container)) != len(items) or any(map(operator.is_not, now, items)):
                changed.append(label)
                container.clear()
                if isinstance(container, dict):
                    container.update(zip(items, items[len(items) // 2 :], strict=False))
                else:
                    (container.update if isinstance(container, set) else container.extend)(items)
        return changed

    def _replace(self, kind: type, name: str, method: Any) -> None:
        if name in vars(kind):
            self._patches.callback(type.__setattr__, kind, name, vars(kind)[name])
        else:
            self._patches.callback(type.__delattr__, kind, name)
        type.__setattr__(kind, name, method)

    def _intercept(self, kind: type) -> None:
        original: Any = kind.__getattribute__

        def read(owner: Any, name: str) -> Any:
            if id(owner) in self._watched and self._thread == threading.get_ident():
                thread, self._thread = self._thread, None
                try:
                    self._read_attribute(owner, name)
                finally:
                    self._thread = thread
            return original(owner, name)

        if kind not in self._classes:
            self._classes.add(kind)
            self._replace(kind, "__getattribute__", read)

    def _read_attribute(self, owner: Any, name: str) -> None:
        is_own = name in _REGISTRIES or name == "_compiled_call_impl" or (id(owner), name) in self.assigned
        if is_own or name.startswith("__"):
            return
        label = f"{self.label_of(owner)}.{name}"
        self._read(label, vars(owner), name)
        if name not in vars(owner):
            self._read_class(label, type(owner), name)
            if hasattr(type(owner), "__getattr__") and not isinstance(owner, Module):
                self._read_all(owner)  # it may look anywhere in __dict__

    def _read_all(self, owner: Any) -> None:
        for name in vars(owner):
            self._read(f"{self.label_of(owner)}.{name}", vars(owner), name)

    def _read_class(self, label: str, kind: type, name: str) -> None:
        for base in kind.__mro__:
            if name in vars(base):
                if base is not Module:
                    self._read(label, _class_attributes(base), name)
                if not callable(vars(base)[name]):  # a method may call the one that it overrides
                    return

    def _read(self, label: str, holder: Any, name: str) -> None:
        self._guards.add(label, holder, name)
        self._watch(label, holder.get(name))

    def _watch(self, label: str, value: Any) -> None:
        kind = type(value)
        if id(value) in self._watched or value is None or isinstance(value, int | float | str | enum.Enum):
            return
        self._watched[id(value)] = (label, value)
        if isinstance(value, Module):
            self._intercept(Module)
            for registry in (vars(value)[name] for name in _REGISTRIES):
                self._guards.add_registry(label, registry)
                for name, item in registry.items():
                    self._watch(f"{label}.{name}", item)
        elif isinstance(value, CONTAINERS):
            self._contents.append((label, value, items_of(value)))
            for item in items_of(value):
                self._watch(label, item)
        elif isinstance(value, types.FunctionType):
            self._watch_function(value)
        elif isinstance(value, types.MethodType | staticmethod | classmethod | property | functools.partial):
            for part in ("__func__", "__self__", "fget", "func", "args", "keywords"):
                self._watch(label, getattr(value, part, None))
        elif isinstance(value, types.BuiltinMethodType):
            self._watch(label, value.__self__)  # such as a list's append, or a Function's apply
        elif isinstance(value, type):
            if issubclass(value, torch.autograd.Function):
                self._read_class(label, value, "forward")
                self._read_class(label, value, "backward")
        elif isinstance(value, types.SimpleNamespace | argparse.Namespace) or _is_plain_object(value):
            self._contents.append((label, vars(value), items_of(vars(value))))
            if kind.__flags__ & _IMMUTABLE_TYPE:
                self._read_all(value)
            else:
                self._intercept(kind)
                self._read_class(label, kind, "__call__")

    def _watch_function(self, function: types.FunctionType) -> None:
        self._watch("", getattr(function, "__wrapped__", None))
        if _is_library(function.__globals__):
            return
        code, scope = function.__code__, function.__globals__
        instructions = list(_instructions(code))
        names = {each.argval for each in instructions if each.opname in ("LOAD_ATTR", "LOAD_METHOD")}
        places = [(scope, each.argval) for each in instructions if each.opname == "LOAD_GLOBAL"]
        if any(each.opname == "STORE_GLOBAL" for each in instructions):
            self._contents.append(("a global variable", scope, items_of(scope)))
        for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
            holder: Any = _Cell(cell)
            self._contents.append((f"the variable '{name}'", cell, [holder.get(name, MISSING)]))
            places.append((holder, name))
        for holder, name in places:
            label, value = f"the variable '{name}'", holder.get(name)
            if value is not None or holder.get(name, MISSING) is None:  # not a builtin
                self._read(label, holder, name)
            if isinstance(value, type) and package_of(value) not in _LIBRARIES:
                for attribute in names - {"apply"}:
                    self._read_class(f"{name}.{attribute}", value, attribute)
            elif isinstance(value, types.ModuleType) and not _is_library(vars(value)):
                for attribute in names & vars(value).keys():
                    self._read(f"{name}.{attribute}", vars(value), attribute)


def _is_library(scope: Mapping[str, Any]) -> bool:
    package, _, rest = str(scope.get("__name__")).partition(".")
    is_installed = "-packages/" in str(scope.get("__file__")) and bool(rest)
    return is_installed or package in _LIBRARIES


def _is_plain_object(value: Any) -> bool:
    if isinstance(value, Tensor | types.ModuleType) or package_of(value) in sys.stdlib_module_names:
        return False
    return type(value).__dictoffset__ != 0 and not type(value).__module__.startswith(("torch._", "numpy"))


@functools.lru_cache(maxsize=1024)
def _class_attributes(kind: type) -> Mapping[str, Any]:
    """One object per class, so that a class attribute is guarded once."""
    return vars(kind)


def _instructions(code: types.CodeType) -> Iterator[dis.Instruction]:
    yield from dis.get_instructions(code)
    for constant in code.co_consts:
        if isinstance(constant, types.CodeType):
            yield from _instructions(constant)


class _Cell:
    """A closure variable, read like an entry of a dict."""

    def __init__(self, cell: types.CellType) -> None:
        self._cell = cell

    def get(self, name: str, default: Any = None) -> Any:
        try:
            return self._cell.cell_contents
        except ValueError:  # not assigned yet, or deleted
            return default
