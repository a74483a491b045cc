"""Finds the attributes and variables that a model's code can reach while it is traced."""

import builtins
import contextlib
import contextvars
import enum
import functools
import gc
import operator
import sys
import threading
import types
import weakref
from collections import OrderedDict, deque
from collections.abc import Callable, Iterable, Mapping
from typing import Any, NamedTuple

from torch import Tensor
from torch.nn import Module

from ... import _native, _torch
from ..module import state
from ..module.guards import CONTAINERS, IMMUTABLE_TYPE, MISSING, Guards, NamespaceLike, is_array, items_of
from .bytecode import Names, names_in, nested_code
from .changes import Changes, data_names
from .namespaces import Attributes, Cell, Computed, Memory, Namespace
from .packages import (
    WRAPPED,
    WRAPPERS,
    absolute_name,
    is_library,
    is_package,
    is_standard,
    is_users,
    package_of,
)

# The standard library's classes for settings. Its other objects are constant, or change only their caches.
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
_HIDDEN = "millrace_hides"  # the attribute of a watcher's method that has the class's own
_CACHED_FUNCTION = type(functools.cache(len))
_DICT_VIEWS = (types.MappingProxyType, *map(type, ({0: 0}.keys(), {0: 0}.values(), {0: 0}.items())))


class Read(NamedTuple):
    """A read of a watched object's attribute. With ``is_by_name``, through ``getattr`` or ``hasattr``."""

    owner: object
    name: str
    is_by_name: bool = False


def distinct(reads: Iterable[Read]) -> list[Read]:
    return list({(id(read.owner), read.name, read.is_by_name): read for read in reads}.values())


def _own_method(kind: type, name: str, default: object) -> object:
    """Returns what the class has under this name when no watcher is active."""
    method = vars(kind).get(name, default)
    while hasattr(method, _HIDDEN):
        method = getattr(method, _HIDDEN)
    return method


class Watcher:
    """Guards what the model reads, and saves it in ``changes``, by intercepting attribute access.

    An object is watched from the moment that it is read, so this follows references to any depth.
    ``assigned`` holds the attributes that were assigned in the roots' own modules.
    """

    def __init__(
        self,
        guards: Guards,
        roots: Mapping[str, object],
        check: Callable[[str, object], None] = lambda *_: None,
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
        self.assignments = 0
        self.reads: list[Read] = []
        self._own = {each for root in roots.values() if isinstance(root, Module) for each in root.modules()}
        self.changes = Changes()
        self.tests_for_int = False  # some code may ask `type(x) is int`, which no stand-in can answer
        self._imports: set[str] = set()
        self._cached_functions: list[tuple[str, object]] = []
        self._is_reading_all = False
        self._guards, self._roots = guards, roots
        self._watched: dict[int, tuple[str, object]] = {}  # all that the model may have reached, by id
        self._codes: set[int] = outer._codes if outer else set()  # the ids of the watched functions' code
        self._check = check
        # Reads of these cannot be intercepted, so every attribute name in the user's code is guarded.
        self._namespaces: list[tuple[str, Namespace, bool]] = []
        self._names: set[str] = set()
        self._class_attributes: dict[int, Attributes] = {}
        self._user_classes: set[tuple[type, bool]] = set()
        self._classes: set[type] = set()
        self._patches = contextlib.ExitStack()
        self._thread: int | None = None  # None while this class itself reads

    def __enter__(self) -> "Watcher":
        original = Module.__setattr__

        def assign(module: Module, name: str, value: Tensor | Module) -> None:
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
        for label, function in self._cached_functions:  # after `cache_clear`, a result may differ
            for results in (each for each in gc.get_referents(function) if type(each) is dict):
                for key in results:
                    self._guards.add(f"a cached result of {label}", results, key)
        self._patches.close()

    def add(self, label: str, root: object) -> None:
        """Watches a value that the model reaches through a library or through PyTorch's dispatcher."""
        self._unobserved(self._watch, label, root)

    def add_variable(self, label: str, namespace: Namespace, name: str) -> None:
        """Guards and watches a library's variable that the user's code names."""
        self._unobserved(self._read_names, [name], [(label, namespace, True)])

    def add_running(self, frame: types.FrameType) -> bool:
        """Watches a function that is about to run. Returns False if its closure cannot be found."""
        code = frame.f_code
        if id(code) not in self._codes and code.co_argcount:  # such as an operator or a property
            owner = frame.f_locals[code.co_varnames[0]]
            kind = owner if issubclass(type(owner), type) else type(owner)
            self._unobserved(self._read_class, f"{kind.__name__}.{code.co_name}", kind, code.co_name)
        if id(code) not in self._codes and {*code.co_freevars} <= {"__class__"}:
            cells = tuple(types.CellType() for _ in code.co_freevars)
            self.add(code.co_qualname, types.FunctionType(code, frame.f_globals, closure=cells))
        return id(code) in self._codes

    @property
    def is_paused(self) -> bool:
        return self._thread is None

    def paused(self) -> contextlib.AbstractContextManager[None]:
        """Lets the converter read the model's attributes without guarding them."""
        return state.patched(self, "_thread", None)

    def repeat(self, read: Read) -> None:
        """Guards what this read would. Call it while ``paused``."""
        (self._note_name if read.is_by_name else self._read_attribute)(read.owner, read.name)

    def _unobserved(self, work: Callable[..., None], *args: object) -> None:
        thread, self._thread = self._thread, None
        try:
            _native.call_unobserved(work, *args)
        finally:
            self._thread = thread

    def _note_assignment(self, module: Module, name: str) -> None:
        self.assignments += 1
        if "hooks" in name:  # a library's flag that it has installed hooks, which are undone
            self.changes.flags.append((vars(module), name, vars(module).get(name, MISSING)))
        elif module in self._own:
            self.assigned[id(module), name] = (module, name)
        else:
            self.changes.modules.append((f"{self.label_of(module)}.{name}", state.ModuleSnapshot(module)))

    def label_of(self, thing: object) -> str | None:
        """Returns the name of an object that existed before the pass and has been read, or None."""
        return self._watched.get(id(thing), (None,))[0]

    def _replace(self, kind: type, name: str, method: Callable[..., object]) -> None:
        patches = (self._outer or self)._patches
        if name in vars(kind):
            patches.callback(type.__setattr__, kind, name, vars(kind)[name])
        else:
            patches.callback(type.__delattr__, kind, name)
        self._guards.add(f"{kind.__name__}.{name}", Computed(functools.partial(_own_method, kind)), name)
        vars(method)[_HIDDEN] = vars(kind).get(name, MISSING)
        type.__setattr__(kind, name, method)

    def _intercept(self, kind: type) -> None:
        original: Any = kind.__getattribute__

        def read(owner: object, name: str) -> object:
            if id(owner) in self._watched and self._thread == threading.get_ident():
                self._unobserved(self._read_attribute, owner, name)
            return original(owner, name)

        if kind not in self._classes:
            self._classes.add(kind)
            self._replace(kind, "__getattribute__", read)

    def _read_attribute(self, owner: object, name: str) -> None:
        is_own = name in (*_torch.REGISTRIES, _torch.COMPILED_CALL) or (id(owner), name) in self.assigned
        if name == "__dict__" and not isinstance(owner, Module):
            self.reads.append(Read(owner, name))
            self._read_all(owner)
        elif not is_own and not name.startswith("__"):
            self.reads.append(Read(owner, name))
            label = f"{self.label_of(owner)}.{name}"
            self._read(label, vars(owner), name)
            if name not in vars(owner):
                self._read_class(label, type(owner), name)

    def _read_all(self, owner: object) -> None:
        for name in vars(owner):
            self._read(f"{self.label_of(owner)}.{name}", vars(owner), name)

    def _read_class(self, label: str, kind: type, name: str) -> None:
        for base in kind.__mro__:
            if name in vars(base):
                if base is not Module and not base.__flags__ & IMMUTABLE_TYPE:
                    attributes = self._class_attributes.setdefault(id(base), Attributes(base))
                    self._read_variable(label, attributes, name)
                if not callable(vars(base)[name]):  # a method may call the one that it overrides
                    return

    def _read_variable(self, label: str, namespace: Namespace | Cell, name: str) -> None:
        value = namespace.get(name, MISSING)
        if value is not MISSING:
            is_cache = self._in_package and type(value) not in (int, float)
            if not (callable(value) or is_cache):  # tracing replaces some functions
                self.changes.keep_variable(label, namespace, name, value)
            if not (is_cache and isinstance(value, CONTAINERS) and len(value) > _MAX_PACKAGE_ITEMS):
                self._read(label, namespace, name)

    def _read(self, label: str, namespace: NamespaceLike, name: str) -> None:
        self._guards.add(label, namespace, name)
        self._watch(label, namespace.get(name, None))

    def _watch(self, label: str, value: Any) -> None:
        if id(value) in self._watched or isinstance(value, int | float | str | Watcher | None):
            return
        if isinstance(value, enum.Enum) and not is_users(value):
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
        elif isinstance(value, WRAPPERS):
            for part in WRAPPED:
                self._watch(label, getattr(value, part, None))
        elif isinstance(value, _CACHED_FUNCTION):
            if is_users(value):
                self._watch(label, value.__wrapped__)
                self._cached_functions.append((label, value))
        elif isinstance(value, types.BuiltinMethodType | types.MethodWrapperType):
            if isinstance(value.__self__, CONTAINERS) and not self._in_package:  # such as a dict's get
                self._guards.add(label, Computed(functools.partial(getattr, value)), "__self__")
            self._watch(label, value.__self__)  # such as a list's append, or a Function's apply
        elif isinstance(value, operator.attrgetter | operator.methodcaller):
            self._read_everything()
        elif isinstance(value, type):
            self._watch_class(value, methods=not issubclass(value, Module))
        elif isinstance(value, types.ModuleType | Tensor):
            if vars(value) and not is_library(vars(value)):
                self._add_namespace(label, vars(value), is_package(vars(value)))
        elif type(value) is weakref.ref:
            self._watch(label, value())
        elif isinstance(value, contextvars.ContextVar):
            self.changes.keep_context(value)
            self._read(label, Computed(lambda _, default: value.get(default)), "")
        elif isinstance(value, _DICT_VIEWS):
            self._read(label, Computed(lambda *_: gc.get_referents(value)[0]), "")  # the dict itself
        elif isinstance(value, Memory.KINDS):
            self.changes.memories.append((label, memory := Memory(value), memory.get()))
            self._read(label, memory, "")
        elif is_array(value):
            self.changes.contents.append((label, value, [value.copy()]))
        else:
            self._watch_object(label, value)

    def _watch_object(self, label: str, value: object) -> None:
        if isinstance(value, CONTAINERS):
            if not self._in_package:
                self.changes.keep_container(label, value, not label.startswith("model."))
            for item in items_of(value):
                self._watch(label, item)
        kind = type(value)
        is_constant = is_standard(package_of(value)) and package_of(value) not in _NAMESPACES
        if is_constant or kind in (OrderedDict, deque) or kind.__module__.startswith(("torch._", "numpy")):
            return
        if kind.__dictoffset__ and not kind.__flags__ & IMMUTABLE_TYPE:
            if not self._in_package and package_of(value) != "millrace":  # a loss may read its trainer
                self.changes.keep_object(label, vars(value))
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
            if not is_library(scope) and (base, methods) not in self._user_classes:
                self._user_classes.add((base, methods))
                self._add_namespace(base.__name__, Attributes(base, methods), is_package(scope))
                for name in ("__init__", "__call__", "forward", "backward") if methods else ():
                    self._read_class(f"{base.__name__}.{name}", base, name)

    def _add_namespace(self, label: str, namespace: Namespace, of_package: bool = False) -> None:
        of_package |= self._in_package
        self._namespaces.append((label, namespace, of_package))
        if not of_package:
            self.changes.keep_names(label, namespace)
        everything = data_names(namespace) if self._is_reading_all and not of_package else set()
        self._read_names(sorted(self._names | everything), self._namespaces[-1:])

    def _read_names(self, names: list[str], namespaces: list[tuple[str, Namespace, bool]]) -> None:
        for label, namespace, of_package in namespaces if names else ():
            with state.patched(self, "_in_package", of_package and not self._is_block):
                for name in names:
                    self._read_variable(f"{label}.{name}", namespace, name)

    def _watch_function(self, function: types.FunctionType) -> None:
        self._watch("", getattr(function, "__wrapped__", None))
        code, scope = function.__code__, function.__globals__
        if is_library(scope):
            return
        self._codes.update(map(id, nested_code(code)))
        names, parts = names_in(code), Computed(functools.partial(getattr, function))
        self.tests_for_int |= {"type", "int"} <= {*names.variables}
        with state.patched(self, "_in_package", is_package(scope) and not self._is_block):
            if not is_package(scope):
                self._guards.add(f"the code of {function.__qualname__}", parts, "__code__")
                self._add_namespace(function.__qualname__, vars(function))
                self._follow_indirect_reads(names, scope)
            elif self._is_block and names.stored:
                self.changes.keep_names("the global variables", scope)
            for name in ("__defaults__", "__kwdefaults__"):
                if parts.get(name) or not is_package(scope):
                    self._read("a default argument", parts, name)
            for name in (*names.variables, *names.stored):
                if name not in _BY_NAME:
                    self._read_variable(f"the variable '{name}'", scope, name)
            for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
                self._read_variable(f"the variable '{name}'", Cell(cell), name)
        new = [name for name in names.attributes if name not in self._names and not name.startswith("__")]
        self._names.update(new)
        self._read_names(new, list(self._namespaces))

    def _follow_indirect_reads(self, names: Names, scope: dict[str, object]) -> None:
        """Follows a function's imports and computed attribute names."""
        used = {*names.variables, *names.attributes}
        if names.stored:
            self.changes.keep_names("the global variables", scope)
        self._imports.update(absolute_name(name, scope) for name in names.imports)
        if used & {"__import__", "import_module", "modules"}:
            self._imports.update(names.texts)
        self._follow_imports()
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
                self._read_names(sorted(data_names(namespace[1])), [namespace])

    def _follow_imports(self) -> None:
        for name in sorted(self._imports & sys.modules.keys()):
            self._imports.discard(name)
            self._watch(name, sys.modules[name])

    def _read_by_name(
        self, builtin: Callable[..., object], owner: object, name: str, *default: object
    ) -> object:
        """Takes the place of ``getattr`` and ``hasattr`` in the user's code."""
        is_watched = id(owner) in self._watched and self._thread == threading.get_ident()
        if is_watched and not name.startswith("__"):
            self._unobserved(self._note_name, owner, name)
        return builtin(owner, name, *default)

    def _note_name(self, owner: object, name: str) -> None:
        self.reads.append(Read(owner, name, is_by_name=True))
        namespace = getattr(owner, "__dict__", None)
        if isinstance(owner, types.SimpleNamespace | types.ModuleType) and namespace is not None:
            self._guards.add(f"{self.label_of(owner)}.{name}", namespace, name)  # it may be missing now
        self._names.add(name)
        self._read_names([name], list(self._namespaces))
