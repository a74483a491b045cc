"""Takes the tensors out of whatever a call returns, and builds it again around other ones.

Pickling does both for any object, such as a key-value cache or a distribution. The bytes stay in memory.
"""

import io
import pickle
import types
import weakref
from collections.abc import Callable, Sequence
from typing import Any

import torch

from ..capture.fake_results import SYMBOLIC
from ..rejection import unsupported

_BY_REFERENCE = (torch.Tensor, *SYMBOLIC, type, torch.nn.Module, weakref.ref)


class _Pickler(pickle.Pickler):
    def __init__(self, file: io.BytesIO, existed: Callable[[object], bool]) -> None:
        super().__init__(file)
        self.leaves: list[object] = []
        self._existed = existed

    def persistent_id(self, part: object) -> int | None:
        is_function = isinstance(part, types.FunctionType) and part.__closure__ is None
        if isinstance(part, _BY_REFERENCE) or is_function or self._existed(part):
            self.leaves.append(part)
            return len(self.leaves) - 1
        return None


def take_apart(result: object, existed: Callable[[object], bool]) -> tuple[bytes, list[object]]:
    """Pickles a result without its tensors, symbolic sizes and objects that ``existed``, and lists those."""
    pickler = _Pickler(file := io.BytesIO(), existed)
    try:
        pickler.dump(result)
    except (pickle.PicklingError, AttributeError, TypeError) as error:
        reason = f"it returns or stores an object that cannot be copied ({error})"
        raise unsupported("", reason, "return tensors in tuples, lists or dicts") from None
    return file.getvalue(), pickler.leaves


class _Unpickler(pickle.Unpickler):
    leaves: Sequence[object]

    def persistent_load(self, index: int) -> object:
        return self.leaves[index]


def put_together(template: bytes, leaves: Sequence[object]) -> Any:
    unpickler = _Unpickler(io.BytesIO(template))
    unpickler.leaves = leaves
    return unpickler.load()
