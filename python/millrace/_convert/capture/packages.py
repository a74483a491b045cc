"""Tells whose code a function or a global scope belongs to: a library's, a package's or the user's."""

import functools
import sys
import types
from collections.abc import Mapping

from ..rejection import is_installed

# Their global variables are registries and caches, which no script changes between steps.
_LIBRARIES = {*sys.stdlib_module_names, "accelerate", "millrace", "numpy", "peft", "torch", "transformers"}


def package_of(thing: object) -> str:
    """Returns the top-level package that defines a function, or the class of any other object."""
    while isinstance(thing, functools.partial):
        thing = thing.func
    owner = thing if isinstance(thing, type | types.FunctionType | types.MethodType) else type(thing)
    return str(owner.__module__).partition(".")[0]


def is_library(scope: Mapping[str, object]) -> bool:
    return str(scope.get("__name__")).partition(".")[0] in _LIBRARIES


def is_package(scope: Mapping[str, object]) -> bool:
    return is_installed(scope.get("__file__"))


def absolute_name(name: str, scope: Mapping[str, object]) -> str:
    """Resolves a module's name, which may start with dots, for code with these global variables."""
    relative = name.lstrip(".")
    if relative == name:
        return name
    parent = str(scope.get("__package__")).rsplit(".", len(name) - len(relative) - 1)[0]
    return f"{parent}.{relative}".rstrip(".")
