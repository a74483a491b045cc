"""Finds the attributes and variables that a model's code reads and changes while it is traced."""

import builtins
import contextlib
import contextvars
import enum
import functools
import operator
import os
import sys
import threading
import types
import weakref
from collections import OrderedDict, deque
from collections.abc import Callable, Mapping
from typing import Any

from torch import Tensor
from torch.nn import Module

from ... import _torch
from ..module import state
from ..rejection import is_installed
from .bytecode import Names, names_in
from .guards import CONTAINERS, MISSING, Guards, is_array, items_of
from .holders import Attributes, Cell, Context, Memory, Parts, Viewed

# Their global variables are registries and caches, which no script changes between steps.
_LIBRARIES = {*sys.stdlib_module_names, "accelerate", "millrace", "numpy", "peft", "torch", "transformers"}
_IMMUTABLE_TYPE = 1 << 8
# The standard library's holders of settings. Its other objects are constant, or change only their caches.
_NAMESPACES = {
    "argparse",
    "collections",
    "configparser",
    "multiprocessing",
    "queue",
    "threading",
    "types",
    "_thread",
}
_READS_ALL = {"__dict__", "attrgetter", "eval", "globals", "vars"}  # names through which any other is read
_BY_NAME = {"getattr", "hasattr"}
_MAX_PACKAGE_ITEMS = 64  # a package's larger containers are registries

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
    ``assigned`` holds the attributes that were assigned in the roots' own modules.
    """

    def __init__(
        self,
        guards: Guards,
        roots: Mapping[str, Any],
        check: Callable[[str, Any], None] = lambda *_: None,
        is_block: bool = False,
        outer: "Watcher | None" = None,
    ) -> None:
        """``check`` sees each object before the model does. An ``outer`` watcher undoes the patches of both.

        An installed package may fill its caches, except for a block: the code around that may pass values
        through them.
        """
        self._is_block, self._outer = is_block, outer
        self._in_package = False  # what is being followed was named by an installed package's code
        self.assigned: dict[tuple[int, str], tuple[Module, str]] = {}
        self._own = {each for root in roots.values() if isinstance(root, Module) for each in root.modules()}
        self._foreign: list[tuple[str, state.Snapshot]] = []  # assignments to other modules
        self._flags: list[tuple[dict[str, Any], str, Any]] = []
        self._imports: set[str] = set()
        self._is_reading_all = False
        self._keys: list[tuple[str, Any, set[str]]] = []  # of the namespaces, before the pass
        self._guards, self._roots = guards, roots
        self._watched: dict[int, tuple[str, Any]] = {}
        self._contents: list[tuple[str, Any, list[Any]]] = []
        self._memories: list[tuple[str, Memory, bytes]] = []
        self._check = check
        self._objects: list[tuple[str, dict[str, Any], dict[str, Any]]] = []
        self._variables: list[tuple[str, Any, str, Any]] = []
        # Whose reads cannot be intercepted. They are guarded by the attribute names in the user's code.
        self._namespaces: list[tuple[str, Any, bool]] = []
        self._names: set[str] = set()
        self._holders: dict[int, Attributes] = {}
        self._user_classes: set[tuple[type, bool]] = set()
        self._classes: set[type] = set()
        self._patches = contextlib.ExitStack()
        self._thread: int | None = None  # None while this class itself reads

    def __enter__(self) -> "Watcher":
        original = Module.__setattr__

        def assign(module: Module, name: str, value: Any) -> None:
            if id(module) in self._watched and self._thread == threading.get_ident():
                self._unobserved(self._note_assignment, module, name)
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
        self._follow_imports()  # those that the pass has made for the first time
        self._patches.close()

    def add(self, label: str, root: Any) -> None:
        """Watches code that the model reaches through PyTorch's dispatcher."""
        self._unobserved(self._watch, label, root)

    def _unobserved(self, work: Callable[..., None], *args: Any) -> None:
        thread, self._thread = self._thread, None
        try:
            work(*args)
        finally:
            self._thread = thread

    def _note_assignment(self, module: Module, name: str) -> None:
        if "hooks" in name:  # a library's flag that it has installed hooks, which are undone
            self._flags.append((vars(module), name, vars(module).get(name, MISSING)))
        elif module in self._own:
            self.assigned[id(module), name] = (module, name)
        else:
            self._foreign.append((f"{self.label_of(module)}.{name}", state.Snapshot(module)))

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
        for label, holder, before in self._keys:
            for name in _data_names(holder) - before:
                changed.append(f"{label}.{name}")
                del holder[name]
        return changed

    def undo_changes(self) -> tuple[list[str], list[Setting]]:
        """Restores all that is watched, except the attributes of the roots' own modules.

        Returns the names of what had changed, and separately the settings that were made on first use.
        """
        changed, settings = [], []
        for holder, name, value in reversed(self._flags):
            holder[name] = value
            if value is MISSING:
                del holder[name]
        for label, snapshot in reversed(self._foreign):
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
        for label, memory, content in self._memories:
            if memory.get() != content:
                changed.append(label)
                memory.restore(content)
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
                self._unobserved(self._read_attribute, owner, name)
            return original(owner, name)

        if kind not in self._classes:
            self._classes.add(kind)
            self._replace(kind, "__getattribute__", read)

    def _read_attribute(self, owner: Any, name: str) -> None:
        is_own = name in (*_torch.REGISTRIES, _torch.COMPILED_CALL) or (id(owner), name) in self.assigned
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
            is_cache = self._in_package and type(value) not in (int, float)
            if not (callable(value) or is_cache):  # tracing replaces some functions
                self._variables.append((label, holder, name, value))
            if not (is_cache and isinstance(value, CONTAINERS) and len(value) > _MAX_PACKAGE_ITEMS):
                self._read(label, holder, name)

    def _read(self, label: str, holder: Any, name: str) -> None:
        self._guards.add(label, holder, name)
        self._watch(label, holder.get(name))

    def _watch(self, label: str, value: Any) -> None:
        if id(value) in self._watched or isinstance(value, int | float | str | enum.Enum | Watcher | None):
            return
        self._watched[id(value)] = (label, value)
        if not self._in_package:
            self._check(label, value)
        if isinstance(value, Module):
            self._intercept(Module)
            self._watch_class(type(value), methods=False)
            for registry in (vars(value)[name] for name in _torch.REGISTRIES):
                self._guards.add_registry(label, registry)
                for name, item in registry.items():
                    self._watch(f"{label}.{name}", item)
        elif isinstance(value, types.FunctionType):
            self._watch_function(value)
        elif isinstance(value, types.MethodType | staticmethod | classmethod | property | functools.partial):
            for part in ("__func__", "__self__", "fget", "func", "args", "keywords"):
                self._watch(label, getattr(value, part, None))
        elif isinstance(value, types.BuiltinMethodType | types.MethodWrapperType):
            if isinstance(value.__self__, CONTAINERS) and not self._in_package:  # such as a dict's get
                self._guards.add(label, Parts(value), "__self__")  # type: ignore[arg-type]
            self._watch(label, value.__self__)  # such as a list's append, or a Function's apply
        elif isinstance(value, operator.attrgetter | operator.methodcaller):
            self._read_everything()
        elif isinstance(value, type):
            self._watch_class(value, methods=not issubclass(value, Module))
        elif isinstance(value, types.ModuleType | Tensor):
            if vars(value) and not _is_library(vars(value)):
                self._add_namespace(label, vars(value), _is_package(vars(value)))
        elif type(value) is weakref.ref:
            self._watch(label, value())
        elif isinstance(value, contextvars.ContextVar):
            self._read(label, Context(value), "")
        elif isinstance(value, Viewed.KINDS):
            self._read(label, Viewed(value), "")
        elif isinstance(value, Memory.KINDS):
            self._memories.append((label, memory := Memory(value), memory.get()))
            self._read(label, memory, "")
        elif is_array(value):
            self._contents.append((label, value, [value.copy()]))
        else:
            self._watch_object(label, value)

    def _watch_object(self, label: str, value: Any) -> None:
        if isinstance(value, CONTAINERS):
            self._contents += [] if self._in_package else [(label, value, items_of(value))]
            for item in items_of(value):
                self._watch(label, item)
        kind = type(value)
        is_standard = package_of(value) in sys.stdlib_module_names and package_of(value) not in _NAMESPACES
        if is_standard or kind in (OrderedDict, deque) or kind.__module__.startswith(("torch._", "numpy")):
            return
        if kind.__dictoffset__ and not kind.__flags__ & _IMMUTABLE_TYPE:
            if (
                not self._in_package and package_of(value) != "millrace"
            ):  # such as a trainer that a loss reads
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
                self._add_namespace(base.__name__, Attributes(base, methods), _is_package(scope))
                for name in ("__init__", "__call__", "forward", "backward") if methods else ():
                    self._read_class(f"{base.__name__}.{name}", base, name)

    def _add_namespace(self, label: str, holder: Any, of_package: bool = False) -> None:
        of_package |= self._in_package
        self._namespaces.append((label, holder, of_package))
        if not of_package:
            self._keys.append((label, holder, _names(holder)))
        everything = _data_names(holder) if self._is_reading_all and not of_package else set()
        self._read_names(sorted(self._names | everything), self._namespaces[-1:])

    def _read_names(self, names: list[str], namespaces: list[tuple[str, Any, bool]]) -> None:
        for label, holder, of_package in namespaces if names else ():
            with state.patched(self, "_in_package", of_package and not self._is_block):
                for name in names:
                    self._read_variable(f"{label}.{name}", holder, name)

    def _watch_function(self, function: types.FunctionType) -> None:
        self._watch("", getattr(function, "__wrapped__", None))
        code, scope = function.__code__, function.__globals__
        if _is_library(scope):
            return
        names, parts = names_in(code), Parts(function)
        with state.patched(self, "_in_package", _is_package(scope) and not self._is_block):
            if not _is_package(scope):
                self._guards.add(f"the code of {function.__qualname__}", parts, "__code__")  # type: ignore[arg-type]
                self._add_namespace(function.__qualname__, vars(function))
                self._follow_indirect_reads(names, scope)
            elif self._is_block and names.stored:
                self._keys.append(("the global variables", scope, _names(scope)))
            for name in ("__defaults__", "__kwdefaults__"):
                if parts.get(name) or not _is_package(scope):
                    self._read("a default argument", parts, name)
            for name in (*names.variables, *names.stored):
                if name not in _BY_NAME:
                    self._read_variable(f"the variable '{name}'", scope, name)
            for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
                self._read_variable(f"the variable '{name}'", Cell(cell), name)
        new = [name for name in names.attributes if name not in self._names and not name.startswith("__")]
        self._names.update(new)
        self._read_names(new, list(self._namespaces))

    def _follow_indirect_reads(self, names: Names, scope: dict[str, Any]) -> None:
        """Of a function that imports, computes the names that it reads, or uses the environment."""
        used = {*names.variables, *names.attributes}
        if names.stored:
            self._keys.append(("the global variables", scope, _names(scope)))
        self._imports.update(_absolute(name, scope) for name in names.imports)
        if used & {"__import__", "import_module", "modules"}:
            self._imports.update(names.texts)
        self._follow_imports()
        for name in names.texts if used & {"environ", "getenv"} else ():
            self._guards.add(f"the environment variable {name}", os.environ, name)
        for name in used & {"stdout", "stderr"} if "sys" in used else ():
            self._check(f"sys.{name}", getattr(sys, f"__{name}__"))
        for name in _BY_NAME.intersection(names.variables) - scope.keys():
            scope[name] = functools.partial(self._read_by_name, getattr(builtins, name))
            (self._outer or self)._patches.callback(scope.pop, name, None)
        if used & {"globals", "eval"}:
            self._add_namespace("the global variables", scope)
        if used & _READS_ALL:
            self._read_everything()

    def _read_everything(self) -> None:
        if not self._is_reading_all:
            self._is_reading_all = True
            for namespace in [each for each in self._namespaces if not each[2]]:
                self._read_names(sorted(_data_names(namespace[1])), [namespace])

    def _follow_imports(self) -> None:
        for name in sorted(self._imports & sys.modules.keys()):
            self._imports.discard(name)
            self._watch(name, sys.modules[name])

    def _read_by_name(self, builtin: Any, owner: Any, name: str, *default: Any) -> Any:
        """Takes the place of ``getattr`` and ``hasattr`` in the user's code."""

        def note() -> None:
            holder = getattr(owner, "__dict__", None)
            if isinstance(owner, types.SimpleNamespace | types.ModuleType) and holder is not None:
                self._guards.add(f"{self.label_of(owner)}.{name}", holder, name)  # it may be missing now
            self._names.add(name)
            self._read_names([name], list(self._namespaces))

        is_watched = id(owner) in self._watched and self._thread == threading.get_ident()
        if is_watched and not name.startswith("__"):
            self._unobserved(note)
        return builtin(owner, name, *default)


def _names(holder: Any) -> set[str]:
    return {name for name in list(holder) if holder.get(name, MISSING) is not MISSING}


def _data_names(holder: Any) -> set[str]:
    """The names in a namespace, without those of functions, classes and imported modules."""
    values = {name: holder.get(name, MISSING) for name in list(holder) if not name.startswith("__")}
    return {
        name
        for name, value in values.items()
        if not (value is MISSING or callable(value) or isinstance(value, types.ModuleType))
    }


def _absolute(name: str, scope: Mapping[str, Any]) -> str:
    """A module's name, which may start with dots, as imported by code with these global variables."""
    relative = name.lstrip(".")
    if relative == name:
        return name
    parent = str(scope.get("__package__")).rsplit(".", len(name) - len(relative) - 1)[0]
    return f"{parent}.{relative}".rstrip(".")


def _is_library(scope: Mapping[str, Any]) -> bool:
    return str(scope.get("__name__")).partition(".")[0] in _LIBRARIES


def _is_package(scope: Mapping[str, Any]) -> bool:
    return is_installed(scope.get("__file__"))
