"""Finds the attributes and variables that a model's code reads and changes while it is traced."""

import contextlib
import contextvars
import dis
import enum
import functools
import operator
import sys
import threading
import types
from collections import OrderedDict, deque
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from torch import Tensor
from torch.nn import Module

from .guards import CONTAINERS, MISSING, Guards, is_array, items_of
from .holders import Attributes, Cell, Context

_REGISTRIES = ("_parameters", "_buffers", "_modules")
# Their global variables are registries and caches, which no script changes between steps.
_LIBRARIES = {*sys.stdlib_module_names, "accelerate", "millrace", "numpy", "peft", "torch", "transformers"}
_IMMUTABLE_TYPE = 1 << 8
_NAMESPACES = {"argparse", "collections", "types", "_thread"}  # the standard library's holders of settings

Setting = tuple[dict[str, Any], str, Any]
"""An object's attribute that was None, and the number or text that the model gave it on first use."""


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

    def __init__(
        self,
        guards: Guards,
        roots: Mapping[str, Any],
        check: Callable[[str, Any], None] = lambda *_: None,
        follows_packages: bool = False,
        outer: "Watcher | None" = None,
    ) -> None:
        """``check`` sees each object before the model does.

        ``follows_packages`` also watches the variables of installed packages. A block needs that, because
        the code around it may pass values through them. An ``outer`` watcher undoes the patches of both.
        """
        self._follows_packages, self._outer = follows_packages, outer
        self.assigned: dict[tuple[int, str], None] = {}
        self._guards, self._roots = guards, roots
        self._watched: dict[int, tuple[str, Any]] = {}
        self._contents: list[tuple[str, Any, list[Any]]] = []
        self._check = check
        self._objects: list[tuple[str, dict[str, Any], dict[str, Any]]] = []
        self._variables: list[tuple[str, Any, str, Any]] = []
        # Whose reads cannot be intercepted. They are guarded by the attribute names in the user's code.
        self._namespaces: list[tuple[str, Any]] = []
        self._names: set[str] = set()
        self._holders: dict[int, Attributes] = {}
        self._user_classes: set[tuple[type, bool]] = set()
        self._classes: set[type] = set()
        self._patches = contextlib.ExitStack()
        self._thread: int | None = None  # None while this class itself reads

    def __enter__(self) -> "Watcher":
        original = Module.__setattr__

        def assign(module: Module, name: str, value: Any) -> None:
            if id(module) in self._watched:
                self.assigned[id(module), name] = None
            original(module, name, value)

        with contextlib.ExitStack() as self._patches:
            self._replace(Module, "__setattr__", assign)
            for label, root in self._roots.items():
                self._watch(label, root)
            self._patches = self._patches.pop_all()
        self._thread = threading.get_ident()
        return self

    def __exit__(self, *exception: object) -> None:
        self._thread = None
        self._patches.close()

    def add(self, label: str, root: Any) -> None:
        """Watches code that the model reaches through PyTorch's dispatcher."""
        thread, self._thread = self._thread, None
        try:
            self._watch(label, root)
        finally:
            self._thread = thread

    def label_of(self, thing: Any) -> str | None:
        """Its name, if it was there before and has been read."""
        return self._watched.get(id(thing), (None,))[0]

    def undo_variables(self) -> list[str]:
        """Restores global, closure and class variables. Names those that had changed."""
        changed = []
        for label, holder, name, value in reversed(self._variables):
            if holder.get(name, MISSING) is not value:
                changed.append(label)
                holder[name] = value
        return changed

    def undo_changes(self) -> tuple[list[str], list[Setting]]:
        """Restores what is watched, apart from modules' attributes. Names the changes that are no setting."""
        changed, settings = [], []
        for label, holder, before in self._objects:
            for name in holder.keys() | before.keys():
                old, new = before.get(name, MISSING), holder.get(name, MISSING)
                if old is None and isinstance(new, int | float | str):
                    settings.append((holder, name, new))
                elif old is not new:
                    changed.append(f"{label}.{name}")
            holder.clear()
            holder.update(before)
        changed += self.undo_variables()
        for label, container, items in self._contents:
            if is_array(container):
                if container.tobytes() != items[0].tobytes():
                    changed.append(label)
                    container[...] = items[0]
            elif len(now := items_of(container)) != len(items) or any(map(operator.is_not, now, items)):
                changed.append(label)
                container.clear()
                if isinstance(container, dict):
                    container.update(zip(items, items[len(items) // 2 :], strict=False))
                else:
                    (container.update if isinstance(container, set) else container.extend)(items)
        return changed, settings

    def _replace(self, kind: type, name: str, method: Any) -> None:
        patches = (self._outer or self)._patches
        if name in vars(kind):
            patches.callback(type.__setattr__, kind, name, vars(kind)[name])
        else:
            patches.callback(type.__delattr__, kind, name)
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
        if name == "__dict__" and not isinstance(owner, Module):
            self._read_all(owner)
        elif not is_own and not name.startswith("__"):
            label = f"{self.label_of(owner)}.{name}"
            self._read(label, vars(owner), name)
            if name not in vars(owner):
                self._read_class(label, type(owner), name)

    def _read_all(self, owner: Any) -> None:
        for name in vars(owner):
            self._read(f"{self.label_of(owner)}.{name}", vars(owner), name)

    def _read_class(self, label: str, kind: type, name: str) -> None:
        for base in kind.__mro__:
            if name in vars(base):
                if base is not Module and not base.__flags__ & _IMMUTABLE_TYPE:
                    self._read_variable(label, self._holders.setdefault(id(base), Attributes(base)), name)
                if not callable(vars(base)[name]):  # a method may call the one that it overrides
                    return

    def _read_variable(self, label: str, holder: Any, name: str) -> None:
        value = holder.get(name, MISSING)
        if value is not MISSING:
            if not callable(value):  # tracing replaces some functions
                self._variables.append((label, holder, name, value))
            self._read(label, holder, name)

    def _read(self, label: str, holder: Any, name: str) -> None:
        self._guards.add(label, holder, name)
        self._watch(label, holder.get(name))

    def _watch(self, label: str, value: Any) -> None:
        if id(value) in self._watched or value is None or isinstance(value, int | float | str | enum.Enum):
            return
        self._watched[id(value)] = (label, value)
        self._check(label, value)
        if isinstance(value, Module):
            self._intercept(Module)
            self._watch_class(type(value), methods=False)
            for registry in (vars(value)[name] for name in _REGISTRIES):
                self._guards.add_registry(label, registry)
                for name, item in registry.items():
                    self._watch(f"{label}.{name}", item)
        elif isinstance(value, types.FunctionType):
            self._watch_function(value)
        elif isinstance(value, types.MethodType | staticmethod | classmethod | property | functools.partial):
            for part in ("__func__", "__self__", "fget", "func", "args", "keywords"):
                self._watch(label, getattr(value, part, None))
        elif isinstance(value, types.BuiltinMethodType):
            self._watch(label, value.__self__)  # such as a list's append, or a Function's apply
        elif isinstance(value, type):
            self._watch_class(value, methods=not issubclass(value, Module))
        elif isinstance(value, types.ModuleType | Tensor):
            if vars(value) and not _is_library(vars(value)):
                self._add_namespace(label, vars(value))
        elif isinstance(value, contextvars.ContextVar):
            self._read(label, Context(value), "")
        elif is_array(value):
            self._contents.append((label, value, [value.copy()]))
        else:
            self._watch_object(label, value)

    def _watch_object(self, label: str, value: Any) -> None:
        kind = type(value)
        if isinstance(value, CONTAINERS):
            self._contents.append((label, value, items_of(value)))
            for item in items_of(value):
                self._watch(label, item)
        is_standard = package_of(value) in sys.stdlib_module_names and package_of(value) not in _NAMESPACES
        if is_standard or kind in (OrderedDict, deque) or kind.__module__.startswith(("torch._", "numpy")):
            return
        if kind.__dictoffset__ and not kind.__flags__ & _IMMUTABLE_TYPE:
            self._objects.append((label, vars(value), dict(vars(value))))
            self._intercept(kind)
        elif hasattr(value, "__dict__"):
            self._add_namespace(label, vars(value))
        if getattr(kind, "__slots__", None):
            self._add_namespace(label, Attributes(value))
        for name in ("__call__", "__getattr__", "__getitem__"):
            self._read_class(label, kind, name)

    def _watch_class(self, kind: type, methods: bool) -> None:
        for base in kind.__mro__:
            scope = getattr(sys.modules.get(base.__module__), "__dict__", {})
            if not _is_library(scope) and (base, methods) not in self._user_classes:
                self._user_classes.add((base, methods))
                self._add_namespace(base.__name__, Attributes(base, methods))
                for name in ("__init__", "__call__", "forward", "backward") if methods else ():
                    self._read_class(f"{base.__name__}.{name}", base, name)

    def _add_namespace(self, label: str, holder: Any) -> None:
        self._namespaces.append((label, holder))
        for name in sorted(self._names):
            self._read_variable(f"{label}.{name}", holder, name)

    def _watch_function(self, function: types.FunctionType) -> None:
        self._watch("", getattr(function, "__wrapped__", None))
        if _is_library(function.__globals__, self._follows_packages):
            return
        code, scope = function.__code__, function.__globals__
        instructions = list(_instructions(code))
        if any(each.opname == "STORE_GLOBAL" for each in instructions):
            self._contents.append(("a global variable", scope, items_of(scope)))
        variables: dict[str, Any] = {
            each.argval: scope for each in instructions if each.opname == "LOAD_GLOBAL"
        }
        variables |= zip(code.co_freevars, map(Cell, function.__closure__ or ()), strict=True)
        for name, holder in variables.items():
            self._read_variable(f"the variable '{name}'", holder, name)
        self._read("a default argument", {"": (function.__defaults__, function.__kwdefaults__)}, "")
        uses = ("LOAD_ATTR", "LOAD_METHOD", "STORE_ATTR", "LOAD_CONST")  # the last for getattr
        for name in (each.argval for each in instructions if each.opname in uses):
            if isinstance(name, str) and name not in self._names and not name.startswith("__"):
                self._names.add(name)
                for label, holder in list(self._namespaces):
                    self._read_variable(f"{label}.{name}", holder, name)


def _is_library(scope: Mapping[str, Any], follows_packages: bool = False) -> bool:
    package, _, rest = str(scope.get("__name__")).partition(".")
    is_installed = "-packages/" in str(scope.get("__file__")) and bool(rest)
    return (is_installed and not follows_packages) or package in _LIBRARIES


def _instructions(code: types.CodeType) -> Iterator[dis.Instruction]:
    yield from dis.get_instructions(code)
    for constant in code.co_consts:
        if isinstance(constant, types.CodeType):
            yield from _instructions(constant)
