"""Brings tensors to a worker's device, for an operator or a call."""

import weakref
from collections import deque
from collections.abc import Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from .. import _native
from .cluster import Cluster, ClusterDevice
from .device_choice import copied_weights, size_of
from .handle import DTYPE_NAMES, Handle, Ref, View, bytes_of
from .history import Contents
from .storage import RemoteStorage, fetch, upload

_LEAST_KEPT_BYTES = 1 << 10  # a smaller tensor is sent each time
_RECENT_COPIES, _RECENT_BYTES = 256, 32 << 20  # of tensors other than weights, such as a mask


class StoredView(NamedTuple):
    held: RemoteStorage
    view: View

    @property
    def ref(self) -> Ref:
        return self.view.ref(self.held.number)


# The workers' copies of the script's tensors, with the checksum of each. Writes through `.data` or NumPy
# leave no other trace.
_copies = weakref.WeakKeyDictionary[torch.UntypedStorage, dict[ClusterDevice, tuple[str, RemoteStorage]]]()
_recent = deque[tuple["weakref.ref[torch.UntypedStorage]", ClusterDevice, int]]()


def operands_at(
    cluster: Cluster,
    device: ClusterDevice,
    tensors: Sequence[Tensor],
    keeps: bool = True,
    on_host: bool = False,
    records: bool = False,
) -> list[StoredView]:
    """Returns where the device has these values. With ``keeps``, a copy stays until its tensor changes.

    Copies ``on_host`` stay in the worker's host memory. With ``records``, each copy gets an origin.
    """
    is_there = [isinstance(each, Handle) and each.held.location() is device for each in tensors]
    if all(is_there):
        operands = [StoredView(each.held, View.of(each)) for each in tensors]  # type: ignore[attr-defined]
    else:
        away = {id(each): each for each, there in zip(tensors, is_there, strict=True) if not there}
        values = current_values(list(away.values()))
        copies = dict(zip(away, _copies_at(cluster, device, values, keeps, on_host, records), strict=True))
        operands = [
            StoredView(each.held, View.of(each)) if there else copies[id(each)]  # type: ignore[attr-defined]
            for each, there in zip(tensors, is_there, strict=True)
        ]
    for operand in operands:
        if operand.held.lent_checksum:
            operand.held.take_back()
    if not all(each.held.number for each in operands):
        upload(each.held for each in operands)
    return operands


def current_values(tensors: Sequence[Tensor]) -> list[Tensor]:
    """Returns plain tensors in place of handles, which are not to be written."""
    if not any(isinstance(each, Handle) for each in tensors):
        return list(tensors)
    parts = [each.clone() if _is_small_part(each) else each for each in tensors]
    fetch(each.held for each in parts if isinstance(each, Handle))
    return [each.current() if isinstance(each, Handle) else each for each in parts]


def _is_small_part(tensor: Tensor) -> bool:
    """Whether to copy a handle on its worker, instead of fetching all of its storage."""
    if not isinstance(tensor, Handle) or tensor.held.copy is not None or tensor.dtype not in DTYPE_NAMES:
        return False
    if tensor.held.slices and not tensor.held.number:
        return False
    return 4 * tensor.numel() * tensor.element_size() + (64 << 10) < tensor.held.size


def _copies_at(
    cluster: Cluster, device: ClusterDevice, tensors: list[Tensor], keeps: bool, on_host: bool, records: bool
) -> list[StoredView]:
    """Tensors on a GPU share one wait for their download."""
    compact = list(map(_compact, tensors))
    contents = [bytes_of(each) for each in compact]
    on_gpus = [each for each in contents if not each.is_cpu]
    downloads = iter(_native.download_all(on_gpus) if on_gpus else ())
    copies = []
    for given, own, values in zip(tensors, compact, contents, strict=True):
        on_cpu = values if values.is_cpu else next(downloads)
        copies.append(copy := _copy_at(cluster, device, own, on_cpu, keeps and own is given, on_host))
        if records and copy.held.origin is None:
            copy.held.origin = Contents(on_cpu.clone())
    return copies


def _compact(tensor: Tensor) -> Tensor:
    """Returns a copy of a tensor whose storage is much larger, or does not hold its plain values."""
    if tensor.is_conj() or tensor.is_neg() or 2 * size_of(tensor) < tensor.untyped_storage().nbytes():
        return tensor.detach().resolve_conj().resolve_neg().clone()
    return tensor


def _copy_at(
    cluster: Cluster, device: ClusterDevice, tensor: Tensor, values: Tensor, keeps: bool, on_host: bool
) -> StoredView:
    """``values`` are the bytes of the tensor's storage, on the CPU."""
    memory = tensor.untyped_storage()
    checksum = _native.checksum(values) if keeps and size_of(tensor) >= _LEAST_KEPT_BYTES else ""
    known, held = _copies.get(memory, {}).get(device, ("", None)) if checksum else ("", None)
    if held is None or known != checksum:
        held = RemoteStorage(cluster, device, values.numel())
        held.copy, held.is_in_host_memory, held.is_mirror = values, on_host, True
        upload([held])
        if checksum:
            _copies.setdefault(memory, {})[device] = checksum, held
            if memory not in copied_weights:
                _limit_copies(memory, device, held.size)
    return StoredView(held, View.of(tensor))


def _limit_copies(memory: torch.UntypedStorage, device: ClusterDevice, size: int) -> None:
    _recent.append((weakref.ref(memory), device, size))
    while len(_recent) > _RECENT_COPIES or sum(size for *_, size in _recent) > _RECENT_BYTES:
        reference, device, _ = _recent.popleft()
        if (oldest := reference()) is not None:
            _copies[oldest].pop(device, None)


def forget_copies(cluster: Cluster) -> None:
    for copies in list(_copies.values()):
        for device in cluster.devices:
            copies.pop(device, None)
