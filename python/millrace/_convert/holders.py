"""Variables that live in no dict, read and written like the entries of one."""

import contextvars
import types
from collections.abc import Iterator
from typing import Any


class Attributes:
    """A class's own attributes, with or without its ``methods``, or an object's slots."""

    def __init__(self, owner: Any, methods: bool = True) -> None:
        self._owner, self._methods = owner, methods

    def get(self, name: str, default: Any = None) -> Any:
        if isinstance(self._owner, type):
            value = vars(self._owner).get(name, default)
            return value if self._methods or not hasattr(value, "__get__") else default
        is_slot = isinstance(getattr(type(self._owner), name, None), types.MemberDescriptorType)
        return getattr(self._owner, name, default) if is_slot else default

    def __setitem__(self, name: str, value: Any) -> None:
        setattr(self._owner, name, value)

    def __delitem__(self, name: str) -> None:
        delattr(self._owner, name)

    def __iter__(self) -> Iterator[str]:
        is_class = isinstance(self._owner, type)
        yield from vars(self._owner) if is_class else type(self._owner).__slots__


class FunctionParts:
    """A function's code and defaults, which a notebook's autoreload replaces in place."""

    def __init__(self, function: types.FunctionType) -> None:
        self._function = function

    def get(self, name: str, default: Any = None) -> Any:
        return getattr(self._function, name)


class Cell:
    """A closure variable."""

    def __init__(self, cell: types.CellType) -> None:
        self._cell = cell

    def get(self, name: str, default: Any = None) -> Any:
        try:
            return self._cell.cell_contents
        except ValueError:  # not assigned yet, or deleted
            return default

    def __setitem__(self, name: str, value: Any) -> None:
        self._cell.cell_contents = value


class Context:
    def __init__(self, variable: contextvars.ContextVar[Any]) -> None:
        self._variable = variable

    def get(self, name: str, default: Any = None) -> Any:
        return self._variable.get(default)
