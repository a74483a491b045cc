"""Tells which compiled functions may read or change something outside the process, such as a file."""

from types import ModuleType
from typing import Any

# The compiled functions of these packages depend only on their arguments, apart from `_OUTSIDE_FUNCTIONS`.
_COMPUTING = {
    *("abc", "array", "ast", "binascii", "bisect", "builtins", "cmath", "codecs", "collections"),
    *("contextvars", "datetime", "decimal", "functools", "gc", "hashlib", "heapq", "itertools", "json"),
    *("math", "operator", "pickle", "random", "re", "sre", "stat", "statistics", "string", "struct", "sys"),
    *("thread", "types", "typing", "unicodedata", "warnings", "weakref", "zlib"),
    *("millrace", "numpy", "optree", "pybind11_builtins", "scipy", "torch"),
}
_COMPUTING_FUNCTIONS = (
    *("fspath", "_path_normpath", "_path_splitroot_ex"),
    *("acquire", "release", "__enter__", "__exit__"),  # of a lock
)
_OUTSIDE_FUNCTIONS = (
    *("now", "today", "utcnow", "open", "input", "fromfile", "from_file", "tofile"),
    *("initial_seed", "start_new_thread", "start_joinable_thread"),
)


def looks_outside(builtin: Any) -> bool:
    """Whether a compiled function may depend on more than its arguments, as any unknown one may."""
    if builtin.__name__ in _COMPUTING_FUNCTIONS:
        return False
    return builtin.__name__ in _OUTSIDE_FUNCTIONS or _package_of(builtin) not in _COMPUTING


def _package_of(builtin: Any) -> str:
    owner = builtin.__self__
    if builtin.__module__ or isinstance(owner, ModuleType):
        module = builtin.__module__ or owner.__name__
    else:  # a method, which the owner's class may have inherited
        kinds = (*(owner.__mro__ if issubclass(type(owner), type) else ()), *type(owner).__mro__)
        definers = [kind for kind in kinds if builtin.__name__ in vars(kind)]
        module = (definers[-1] if definers else type(owner)).__module__
    return str(module).partition(".")[0].lstrip("_")


def name_of(builtin: Any) -> str:
    package = _package_of(builtin)
    return f"{'os' if package == 'posix' else package}.{builtin.__name__}"
