"""Tells whose code a function or a global scope belongs to: a library's, a package's or the user's."""

import functools
import sys
import types
from collections.abc import Mapping

from ..rejection import is_installed

# Their code is too large to follow by its names, so only the functions that run are guarded.
_LIBRARIES = {"accelerate", "millrace", "numpy", "peft", "torch", "transformers"}
_STANDARD_FOLDER = functools.__file__.removesuffix("functools.py")

WRAPPERS = (
    *(types.MethodType, staticmethod, classmethod, property),
    *(functools.partial, functools.partialmethod, functools.cached_property),
)
WRAPPED = ("__func__", "__self__", "fget", "func", "args", "keywords")  # their attributes


def package_of(thing: object) -> str:
    """Returns the top-level package that defines a function, or the class of any other object."""
    while isinstance(thing, functools.partial):
        thing = thing.func
    owner = thing if isinstance(thing, type | types.FunctionType | types.MethodType) else type(thing)
    return str(owner.__module__).partition(".")[0]


def is_standard(package: str) -> bool:
    """Whether it is part of Python. A file of the user's, such as wave.py, may have taken that name."""
    if package not in sys.stdlib_module_names:
        return False
    file = str(getattr(sys.modules.get(package), "__file__", None))
    return file.startswith(_STANDARD_FOLDER) or not file.endswith(".py")


def is_library(scope: Mapping[str, object]) -> bool:
    package = str(scope.get("__name__")).partition(".")[0]
    return package in _LIBRARIES or is_standard(package)


def is_package(scope: Mapping[str, object]) -> bool:
    return is_installed(scope.get("__file__"))


def is_users_scope(scope: Mapping[str, object]) -> bool:
    return not is_library(scope) and not is_package(scope)


def is_users(value: object) -> bool:
    """Whether it is, or wraps, a function, class or module of the user's, or an object of such a class."""
    kind = type(value)
    if issubclass(kind, WRAPPERS):
        return any(is_users(getattr(value, part, None)) for part in WRAPPED)
    if isinstance(value, types.FunctionType):
        return is_users_scope(value.__globals__) or is_users(vars(value).get("__wrapped__"))
    if issubclass(kind, types.ModuleType):
        return "__file__" in vars(value) and is_users_scope(vars(value))
    if kind.__module__ == "functools":
        return is_users(getattr(value, "__wrapped__", None))
    name = (value if issubclass(kind, type) else kind).__module__
    return name == "__main__" or (name in sys.modules and is_users(sys.modules[name]))


def absolute_name(name: str, scope: Mapping[str, object]) -> str:
    """Resolves a module's name, which may start with dots, for code with these global variables."""
    relative = name.lstrip(".")
    if relative == name:
        return name
    parent = str(scope.get("__package__")).rsplit(".", len(name) - len(relative) - 1)[0]
    return f"{parent}.{relative}".rstrip(".")
