"""Finds the tensors whose memory an array of NumPy, or of another library, shares.

PyTorch does not see a write through such an array, and the array would not follow the tensor to other memory.
Nothing records these exports, so this module searches for the earlier ones, and wraps the functions that make
new ones.
"""

import contextlib
import functools
import gc
import inspect
import itertools
import sys
import traceback
import types
import weakref
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import numpy
import torch
from torch import Tensor

from .. import _torch

_CAPSULE = type(torch.to_dlpack(torch.empty(0)))  # type: ignore[attr-defined]
_holders: dict[int, set[int]] = {}  # by a storage's id, the ids of the living objects that share it


def is_exported(tensor: Tensor) -> bool:
    return bool(_holders) and _torch.storage_id(tensor) in _holders


def has_own_memory(tensor: object) -> bool:
    """Whether it is an ordinary, dense tensor in the memory of this host."""
    if not isinstance(tensor, Tensor) or type(tensor) not in (Tensor, torch.nn.Parameter):
        return False
    return tensor.is_cpu and _torch.has_storage(tensor) and not tensor.is_nested


def plain_tensors() -> list[Tensor]:
    """Returns all that this process has."""
    return [each for each in all_tensors() if type(each) in (Tensor, torch.nn.Parameter)]


def all_tensors() -> list[Tensor]:
    """Returns the instances of subclasses too."""
    objects = gc.get_objects()
    kinds = {kind for kind in set(map(type, objects)) if issubclass(kind, Tensor)}
    return list(itertools.compress(objects, map(kinds.__contains__, map(type, objects))))


def is_storage_kept(tensor: Tensor) -> bool:
    """Whether the script holds the storage itself. Readers of files hold those that they have mapped."""
    new = torch.empty(0)
    storage, unkept = tensor.untyped_storage(), new.untyped_storage()
    return storage.resizable() and sys.getrefcount(storage) > sys.getrefcount(unkept)


def has_aliases(tensor: Tensor) -> bool:
    """Whether its storage has other users than the tensor and the storage's Python object."""
    return _torch.storage_use_count(tensor.untyped_storage()) > 2


def _note(holder: object, tensor: Tensor) -> None:
    """Marks the tensor's storage as exported for as long as ``holder`` lives."""
    storage = _torch.storage_id(tensor)
    if id(holder) not in (known := _holders.setdefault(storage, set())):
        known.add(id(holder))
        weakref.finalize(holder, _forget, storage, id(holder)).atexit = False


def _forget(storage: int, holder: int) -> None:
    known = _holders.get(storage, set())
    known.discard(holder)
    if not known:
        _holders.pop(storage, None)


@functools.cache
def note_later_exports() -> None:
    to_numpy, to_dlpack = Tensor.numpy, torch.to_dlpack  # type: ignore[attr-defined]

    @functools.wraps(to_numpy)
    def noting_numpy(self: Tensor, *, force: bool = False) -> Any:
        array = to_numpy(self, force=force)
        if has_own_memory(base := getattr(array, "base", None)):
            _note(array, base)  # type: ignore[arg-type]
        return array

    Tensor.numpy = noting_numpy  # type: ignore[assignment, method-assign]
    Tensor.__dlpack__ = _noting_dlpack(Tensor.__dlpack__)  # type: ignore[method-assign]
    noting = _noting_dlpack(to_dlpack)
    for module in list(sys.modules.values()):  # scripts import this function by its name
        if type(module) is types.ModuleType and vars(module).get("to_dlpack") is to_dlpack:
            vars(module)["to_dlpack"] = noting


def _noting_dlpack(export: Callable[..., object]) -> Callable[..., object]:
    @functools.wraps(export)
    def noting(tensor: Tensor, *args: object, **kwargs: object) -> object:
        caller = sys._getframe().f_back  # the native module takes its own arguments this way
        if caller and not caller.f_globals.get("__name__", "").startswith("millrace."):
            with _torch.DisableTorchFunction():
                if has_own_memory(tensor) and not _torch.count_dispatch_modes():
                    tensor = tensor.detach().requires_grad_(tensor.requires_grad)  # lives with the capsule
                    _note(tensor, tensor)
        return export(tensor, *args, **kwargs)

    return noting


def note_earlier_exports(tensors: Sequence[Tensor]) -> None:
    """Searches for the arrays, and the tensors with other storages, that lie in the memory of these."""
    begins = numpy.array([each.const_data_ptr() for each in tensors])
    ends = begins + [each.nbytes for each in tensors]

    def note_overlapping(holder: object, begin: int, size: int) -> None:
        for index in numpy.flatnonzero((begins < begin + size) & (begin < ends)).tolist():
            if (storage := tensors[index].untyped_storage()) is not holder:
                _note(holder, tensors[index])
                # The holder may outlive the storage, whose id is then used again.
                weakref.finalize(storage, _forget, _torch.storage_address(storage), id(holder))

    others = list(filter(has_own_memory, plain_tensors()))
    if not _may_be_exported(tensors, others):
        return
    for array in _arrays():
        if not isinstance(array, numpy.ndarray):  # a capsule, which does not tell whose memory it has
            for tensor in tensors:
                if _may_be_exported([tensor], others):
                    _note(tensor.untyped_storage(), tensor)
            continue
        while isinstance(array.base, numpy.ndarray):
            array = array.base
        note_overlapping(array, array.__array_interface__["data"][0], array.nbytes)
    for other in others:
        with contextlib.suppress(RuntimeError):  # a tensor may forbid access to its memory
            note_overlapping(other.untyped_storage(), other.const_data_ptr(), other.nbytes)


def _local_values(frame: types.FrameType) -> list[object]:
    """Before Python 3.13, reading them leaves a copy in the frame, which would keep deleted values alive."""
    variables = frame.f_locals
    values = list(variables.values())
    is_copy = type(variables) is dict and frame.f_code.co_flags & inspect.CO_OPTIMIZED
    if is_copy and sys.getrefcount(variables) == 3:  # held by the frame, this variable and the argument
        variables.clear()
    return values


def _may_be_exported(tensors: Sequence[Tensor], everything: Sequence[Tensor]) -> bool:
    """An export to NumPy makes a storage fixed in size, and one by DLPack refers to a tensor from C++."""
    in_python = Counter(_torch.storage_id(each) for each in everything if _torch.use_count(each) == 1)
    return any(
        not storage.resizable() or _torch.storage_use_count(storage) - 1 > in_python[_torch.storage_id(each)]
        for each in tensors
        for storage in [each.untyped_storage()]
    )


def _arrays() -> Iterator[Any]:
    """Yields the arrays, and DLPack's capsules that are still unused.

    The garbage collector lists neither these, nor local variables, nor containers of only these.
    """
    found = gc.get_referents(*gc.get_objects())
    callers = traceback.walk_stack(sys._getframe(1))  # with this frame, `found` would keep itself alive
    found += [each for frame, _ in callers for each in _local_values(frame)]
    while found:  # no Python code runs for each of these millions
        kinds = list(map(type, found))
        arrays = {kind for kind in set(kinds) if issubclass(kind, numpy.ndarray)}
        yield from itertools.compress(found, map(arrays.__contains__, kinds))
        capsules = itertools.compress(found, map({_CAPSULE}.__contains__, kinds))
        yield from (each for each in capsules if '"dltensor' in repr(each))
        containers = itertools.compress(found, map({dict, tuple}.__contains__, kinds))
        unlisted = list(itertools.filterfalse(gc.is_tracked, containers))
        found = gc.get_referents(*dict(zip(map(id, unlisted), unlisted, strict=True)).values())
