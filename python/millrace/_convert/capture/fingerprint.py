"""Describes what a trace depends on in a form that another process can compare.

Within a process, guards compare objects by identity, and take libraries for constant. Another process has
other objects, and may have patched or upgraded a library. So code is described by its content, a watched
object by what was read of it, and any other object by all of its state.
"""

import contextlib
import enum
import functools
import hashlib
import inspect
import os
import sys
import types
import weakref
from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextvars import ContextVar
from copyreg import dispatch_table
from pathlib import Path
from typing import Any

import torch
from torch import Tensor
from torch.nn import Module

from ... import _torch
from ..._quantized import encoding_of
from ..module.elsewhere import plain_type
from ..module.guards import MISSING, is_array, items_of
from ..rejection import is_installed
from .bytecode import nested_code
from .packages import package_of
from .watcher import IMMUTABLE_TYPE

_CONSTANTS = (type(None), bool, int, float, complex, str, bytes, range, type(Ellipsis))
_TORCH_CONSTANTS = (torch.dtype, torch.device, torch.layout, torch.memory_format, _torch.OpOverload)
_WRAPPERS = (types.MethodType, staticmethod, classmethod, property, functools.partial)
_CALLED = ("__func__", "fget", "func")
_WRAPPED = (*_CALLED, "__self__", "args", "keywords")
_BUILTINS = (types.BuiltinFunctionType, types.MethodWrapperType)
_OWN_PACKAGES = {*sys.stdlib_module_names, "millrace"}  # their versions are compared, and not their code
# The standard library's other modules may answer with a file's content, the time or the host's name.
_PURE_MODULES = {
    *("abc", "argparse", "builtins", "cmath", "collections", "contextlib", "contextvars", "copy", "copyreg"),
    *("dataclasses", "decimal", "enum", "fractions", "functools", "inspect", "itertools", "logging", "math"),
    *("numbers", "operator", "re", "reprlib", "string", "types", "typing", "warnings", "weakref"),
}
_IMPURE_NAMES = {"eval", "exec", "fromfile", "hash", "id", "initial_seed", "input", "load", "loadtxt", "open"}
_PLACE_VARIABLES = ("RANK", "LOCAL_RANK", "WORLD_SIZE", "LOCAL_WORLD_SIZE")
_MAX_PARTS = 1 << 21
_REGISTRY_DEPTH = 2


class NoFingerprint(Exception):
    """Some state cannot be described, is too large, or lies outside the process."""


def _file_of(module: object) -> str:
    return str(getattr(module, "__dict__", {}).get("__file__"))


@functools.cache
def _is_library_module(name: object) -> bool:
    """Whether a Python module is the standard library's, or installed. A script's author edits the others."""
    package = str(name).partition(".")[0]
    return package in (*_OWN_PACKAGES, "torch") or is_installed(_file_of(sys.modules.get(str(name))))


class Fingerprint:
    """Hashes values. ``is_observed`` accepts the objects whose attributes have guards of their own."""

    def __init__(self, is_observed: Callable[[object], bool] = lambda _: False) -> None:
        self._is_observed = is_observed
        self._parts: list[object] = []
        self._numbers: dict[int, tuple[int, object]] = {}  # holds each object, so that its id stays unique
        self._classes: set[type] = set()
        self._files: set[str] = set()

    def digest(self) -> str:
        stamps = []
        for file in sorted(self._files):
            with contextlib.suppress(OSError):
                status = Path(file).stat()
                stamps.append((file, status.st_size, status.st_mtime_ns))
        return hashlib.sha256(repr([self._parts, stamps]).encode(errors="backslashreplace")).hexdigest()

    def add(self, value: Any) -> None:
        """Adds a value, with all that it refers to. Raises ``NoFingerprint``."""
        parts = self._parts
        if type(value) in _CONSTANTS:
            parts.append(value)
        elif value is MISSING or isinstance(value, _TORCH_CONSTANTS):
            parts.append(("missing" if value is MISSING else str(value),))
        elif id(value) in self._numbers:
            parts.append([self._numbers[id(value)][0]])
        elif len(parts) > _MAX_PARTS:
            raise NoFingerprint
        else:
            if type(value) is not tuple:  # equal ones may or may not be the same object
                self._numbers[id(value)] = (len(self._numbers), value)
            parts.append((type(value).__qualname__,))
            self._add_state(value)
            parts.append(())

    def _add_all(self, values: Iterable[object]) -> None:
        for value in values:
            self.add(value)

    def _add_state(self, value: Any) -> None:
        kind = type(value)
        package = value.__name__.partition(".")[0] if kind is types.ModuleType else package_of(value)
        if package in sys.stdlib_module_names and package.lstrip("_") not in _PURE_MODULES:
            raise NoFingerprint
        if isinstance(value, Tensor):
            layout = tuple(value.shape), value.stride(), value.dtype, value.device, value.requires_grad
            self._parts.append([*layout, plain_type(value).__qualname__, encoding_of(value)])
        elif isinstance(value, types.FunctionType):
            self._add_function(value)
        elif isinstance(value, type):
            self._add_class(value, as_constructor=True)
        elif isinstance(value, types.ModuleType):
            self._parts.append(value.__name__)
        elif isinstance(value, _WRAPPERS):
            self._add_all(getattr(value, part, None) for part in _WRAPPED)
        elif isinstance(value, _BUILTINS):
            self._add_all([value.__qualname__, value.__self__])
        elif isinstance(value, types.CodeType):
            self._add_code(value)
        elif isinstance(value, ContextVar):
            self._add_all([value.name, value.get(None)])
        elif kind is weakref.ref:
            self.add(value())
        elif is_array(value) and not value.dtype.hasobject:
            self._parts.append([value.shape, str(value.dtype), hashlib.sha256(value.tobytes()).digest()])
        elif kind in (set, frozenset):
            self._parts.append(sorted(_digest_of(item) for item in value))
        elif kind in (tuple, list, dict) or (kind is OrderedDict and not value):
            self._add_all(items_of(value))
        elif package_of(value) != "millrace":
            self._add_object(value)

    def _add_object(self, value: Any) -> None:
        kind = type(value)
        self._add_class(kind, as_constructor=False)
        if isinstance(value, Module):  # no guard sees what is read through `vars`
            self._parts.append([item for item in vars(value).items() if type(item[1]) in _CONSTANTS])
        elif isinstance(value, enum.Enum):
            self._add_all([value.name, value.value])
        elif not (self._is_observed(value) and _keeps_state_in_dict(kind)):
            try:
                state = dispatch_table[kind](value) if kind in dispatch_table else value.__reduce_ex__(4)
            except Exception:
                raise NoFingerprint from None
            if isinstance(state, str):  # a name in a module, as of a cached function
                state = (state, getattr(value, "__wrapped__", None))
            self._add_all(list(part) if isinstance(part, Iterator) else part for part in state)

    def _add_code(self, code: types.CodeType) -> None:
        self._parts.append([code.co_code, code.co_names, code.co_varnames, code.co_freevars])
        self._parts.append([code.co_argcount, code.co_kwonlyargcount, code.co_flags])
        self._add_all([getattr(code, "co_exceptiontable", None), *code.co_consts])

    def _add_function(self, function: types.FunctionType) -> None:
        code, scope = function.__code__, function.__globals__
        cells = []
        for cell in function.__closure__ or ():
            with contextlib.suppress(ValueError):  # it is not assigned yet
                cells.append(cell.cell_contents)
        if _is_library_module(scope.get("__name__")):
            self._add_place(function)
            for value in (*cells, *(function.__defaults__ or ()), *(function.__kwdefaults__ or {}).values()):
                is_plain = isinstance(value, (*_CONSTANTS, types.FunctionType, *_WRAPPERS))
                self.add(value if is_plain else type(value).__qualname__)
        else:
            names = dict.fromkeys(name for each in nested_code(code) for name in each.co_names)
            if not _IMPURE_NAMES.isdisjoint(names):
                raise NoFingerprint
            self._add_all([code, function.__defaults__, function.__kwdefaults__, *cells])
            self._add_all(scope.get(name, MISSING) for name in names)
        texts = (text for each in nested_code(code) for text in each.co_consts if type(text) is str)
        self._parts.append(
            [(text, os.environ[text]) for text in texts if text.isupper() and text in os.environ]
        )

    def _add_class(self, kind: type, as_constructor: bool) -> None:
        """Guards cover the methods that are read of an object, apart from the special ones."""
        self._parts.append([kind.__module__, kind.__qualname__])
        if kind in self._classes and not as_constructor:
            return
        self._classes.add(kind)
        for base in kind.__mro__:
            if _is_library_module(base.__module__):
                self._parts.append(base.__qualname__)
                continue
            for name, value in vars(base).items():
                is_special = name.startswith("__") and inspect.isfunction(value)
                is_data = not name.startswith(("__", "_abc_")) and not inspect.ismemberdescriptor(value)
                if (is_special or is_data) if as_constructor else (is_special and name != "__init__"):
                    self._add_all([name, value])

    def _add_place(self, function: types.FunctionType) -> None:
        """Identifies a library's function by its place, and by the size and date of its file."""
        code = function.__code__
        self._parts.append((code.co_filename, code.co_firstlineno))
        self._files.add(code.co_filename)

    def add_process(self) -> None:
        """Adds what a model may ask about its process, which stays the same while that runs."""
        group = torch.distributed
        place = (group.get_rank(), group.get_world_size()) if group.is_initialized() else None
        self.add([sys.version, str(torch.__version__), torch.get_num_threads(), place])
        self.add([os.environ.get(name) for name in (*_PLACE_VARIABLES, "CUDA_VISIBLE_DEVICES")])

    def add_libraries(self, model: Module) -> None:
        """Adds the functions and switches of the library modules that the model's own modules import from.

        That shows a patch, or an entry of a registry, which no guard sees. Call it before tracing, which
        imports more.
        """
        kinds = dict.fromkeys(map(type, model.modules()))
        classes = [base for kind in kinds for base in kind.__mro__]
        names = dict.fromkeys(kind.__module__ for kind in classes)
        with_layers = {kind.__module__ for kind in classes if "forward" in vars(kind)}
        for name in list(names):
            for value in list(getattr(sys.modules.get(name), "__dict__", {}).values()):
                if type(value) is types.ModuleType:
                    names[value.__name__] = None
                elif type(value) is types.FunctionType or issubclass(type(value), type):
                    names[value.__module__] = None
        for name in filter(_is_library_module, names):
            package = name.partition(".")[0]
            if name in sys.modules and package not in _OWN_PACKAGES:
                self._files.update([_file_of(sys.modules[name]), _file_of(sys.modules.get(package))])
                # Numbers and texts elsewhere include the ids of processes and sessions.
                constants = _CONSTANTS if name in with_layers else (bool,)
                self._add_library_values(vars(sys.modules[name]), constants, _REGISTRY_DEPTH)

    def _add_library_values(
        self, variables: Mapping[Any, Any], constants: tuple[type, ...], depth: int
    ) -> None:
        """Adds the variables of a module, a class or a registry. Other data may be a cache."""
        for name, value in list(variables.items()):
            kind = type(value)
            while kind in _WRAPPERS:
                value = next(filter(None, (getattr(value, part, None) for part in _CALLED)), None)
                kind = type(value)
            if kind is types.FunctionType:
                if _is_library_module(value.__globals__.get("__name__")):
                    self._add_place(value)
                else:  # the script has patched the library
                    self.add(value)
            elif kind in _CONSTANTS or kind is types.BuiltinFunctionType:
                if kind in constants or (callable(value) and depth == _REGISTRY_DEPTH):
                    self._parts.append(getattr(value, "__name__", value))
            elif depth == _REGISTRY_DEPTH and callable(value) and not _is_of_library(value):
                self.add(value)
            elif issubclass(kind, type):
                if depth == _REGISTRY_DEPTH and value not in self._classes:
                    self._classes.add(value)
                    self._parts.append(value.__qualname__)
                    self._add_library_values(vars(value), (bool,), depth - 1)
            elif depth and type(name) is str and not name.startswith("__"):
                self._add_library_values(_entries(value, depth == _REGISTRY_DEPTH), (), depth - 1)


def _is_of_library(value: object) -> bool:
    return _is_library_module((value if issubclass(type(value), type) else type(value)).__module__)


def _entries(value: object, of_objects: bool) -> Mapping[object, object]:
    """Returns the contents of a dict, or the attributes of an object, without running any of its code."""
    if type(value) is dict:
        return value
    if of_objects and type(value).__dictoffset__ and not issubclass(type(value), types.ModuleType):
        with contextlib.suppress(AttributeError):  # from Python 3.12, a TypeVar hides its dict
            return object.__getattribute__(value, "__dict__")  # type: ignore[no-any-return]
    return {}


def _keeps_state_in_dict(kind: type) -> bool:
    return not any(
        base.__flags__ & IMMUTABLE_TYPE or vars(base).get("__slots__") for base in kind.__mro__[:-1]
    )


def _digest_of(value: object) -> str:
    fingerprint = Fingerprint()
    fingerprint.add(value)
    return fingerprint.digest()
