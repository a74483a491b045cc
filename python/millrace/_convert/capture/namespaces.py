"""Lets variables that live in no dict be read and written like the entries of one."""

import array
import ctypes
import types
from collections.abc import Callable, Iterator
from typing import Any


class Attributes:
    """A class's own attributes, with or without its ``methods``, or an object's slots."""

    def __init__(self, owner: Any, methods: bool = True) -> None:
        self._owner, self._methods = owner, methods

    def get(self, name: str, default: object = None) -> object:
        if isinstance(self._owner, type):
            value = vars(self._owner).get(name, default)
            return value if self._methods or not hasattr(value, "__get__") else default
        is_slot = isinstance(getattr(type(self._owner), name, None), types.MemberDescriptorType)
        return getattr(self._owner, name, default) if is_slot else default

    def __setitem__(self, name: str, value: object) -> None:
        setattr(self._owner, name, value)

    def __delitem__(self, name: str) -> None:
        delattr(self._owner, name)

    def __iter__(self) -> Iterator[str]:
        is_class = isinstance(self._owner, type)
        yield from vars(self._owner) if is_class else type(self._owner).__slots__


Namespace = dict[str, object] | Attributes


class Computed:
    """A value that a function reads, such as a function's code, which a notebook replaces in place."""

    def __init__(self, get: Callable[..., object]) -> None:
        self.get = get


class Memory:
    """The bytes of an ``array``, a ``bytearray`` or a ctypes value, which ``multiprocessing`` shares."""

    KINDS: tuple[type, ...] = (
        array.array,
        bytearray,
        memoryview,
        ctypes._SimpleCData,
        ctypes.Array,
        ctypes.Structure,
    )

    def __init__(self, owner: Any) -> None:
        self._owner = owner

    def get(self, name: str = "", default: object = None) -> bytes:
        return bytes(memoryview(self._owner))

    def restore(self, content: bytes) -> None:
        if isinstance(self._owner, array.array):
            self._owner[:] = array.array(self._owner.typecode, content)
        elif isinstance(self._owner, bytearray):
            self._owner[:] = content
        else:
            memoryview(self._owner).cast("B")[:] = content


class Cell:
    """A closure variable."""

    def __init__(self, cell: types.CellType) -> None:
        self._cell = cell

    def get(self, name: str, default: object = None) -> object:
        try:
            return self._cell.cell_contents
        except ValueError:  # not assigned yet, or deleted
            return default

    def __setitem__(self, name: str, value: object) -> None:
        self._cell.cell_contents = value
