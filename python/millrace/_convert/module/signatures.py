"""Inspects the user's functions, whose annotations may name what only a type checker imports.

Python 3.14 allows those without quotes, and ``inspect.signature`` then raises ``NameError`` by default.
"""

import inspect
import sys
from collections.abc import Callable, Mapping


def parameters_of(function: Callable[..., object]) -> Mapping[str, inspect.Parameter]:
    if sys.version_info >= (3, 14):
        from annotationlib import Format

        return inspect.signature(function, annotation_format=Format.FORWARDREF).parameters
    return inspect.signature(function).parameters
