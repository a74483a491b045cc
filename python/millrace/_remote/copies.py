"""The copies of a model's weights at the devices that read them but do not hold them.

The script sends those of frozen weights, once. Those of trained weights are only memory here, which the
exchange of a call fills (millrace/runtime/call/internal/weight_exchange.h).
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Hashable, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from .. import _native, _torch
from .._tensors.mapped import in_foreign_memory
from .cluster import Cluster, ClusterDevice
from .device_choice import size_of
from .handle import Handle, View
from .link import WorkerLink
from .operands import StoredView, current_values
from .storage import Progress, RemoteStorage, allocate, upload

# Stays equal while a tensor's values do. That of a handle is its storage, the writes, and its place on the
# worker. None: its changes cannot be seen.
Stamp = int | tuple[int, int, int, int] | None


def stamps_of(tensors: Sequence[Tensor], update_counts: Sequence[int]) -> list[Stamp]:
    """``update_counts`` has a number for each tensor that changes whenever the script may have updated it.

    A GPU needs it, because its list operators and fused optimizers bypass libtorch's hook for writes.
    """
    plain = {str(index): each for index, each in enumerate(tensors) if not isinstance(each, Handle)}
    of_plain = iter(_native.write_stamps(list(plain.values())))
    stamps = [
        _stamp_of_handle(each) if isinstance(each, Handle) else next(of_plain) or None for each in tensors
    ]
    for key, each in plain.items():
        if not each.is_cpu and (stamp := stamps[int(key)]) is not None:
            version = 0 if each.is_inference() else _torch.version(each)
            stamps[int(key)] = hash((stamp, version, update_counts[int(key)]))
    for index in in_foreign_memory({key: each for key, each in plain.items() if each.is_cpu}):
        stamps[int(index)] = None
    return stamps


def _stamp_of_handle(handle: Handle) -> Stamp:
    held = handle.held
    if held.lent_checksum:
        held.take_back()
    if held.device.link is None or not held.number:
        return None
    return held.serial, held.writes, held.number, handle.held_view.offset


@dataclass
class _FrozenCopy:
    stamp: Stamp
    held: RemoteStorage


class TrainedCopies:
    """One version of the trained weights. Keys are the ids of weights.

    ``delivered`` has the stamp that an exchange has last sent, with its readers. ``last_work`` is the
    cluster's ``queued_work`` after the last work that reads this version.
    """

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self.memory: dict[tuple[int, ClusterDevice], RemoteStorage | Tensor] = {}
        self.delivered: dict[int, Hashable] = {}
        self.last_work = Counter[WorkerLink | None]()

    def on_worker(self, key: int, device: ClusterDevice, like: Tensor) -> StoredView:
        held = self.memory.get((key, device))
        if not isinstance(held, RemoteStorage) or held.size != size_of(like):
            held = RemoteStorage(self._cluster, device, size_of(like))
            allocate(held)
            self.memory[key, device] = held
            self.delivered.pop(key, None)
        return StoredView(held, View.of(like)._replace(offset=0))

    def in_script(self, key: int, device: ClusterDevice, like: Tensor) -> Tensor:
        copy = self.memory.get((key, device))
        if not isinstance(copy, Tensor) or (copy.shape, copy.dtype) != (like.shape, like.dtype):
            with torch.inference_mode(False):
                copy = self.memory[key, device] = torch.empty(
                    like.shape, dtype=like.dtype, device=device.torch_device
                )
            self.delivered.pop(key, None)
        return copy


class WeightCopies:
    """All of a model's programs share them. ``trained`` has a version for each step that is in flight.

    ``update_count`` counts the calls before which the script may have updated the trained weights.
    ``dropped_count`` counts the frozen copies that were freed although a program may still name them.
    """

    def __init__(self, cluster: Cluster) -> None:
        self._cluster, self.update_count, self.dropped_count = cluster, 0, 0
        self._frozen: dict[tuple[int, ClusterDevice], _FrozenCopy] = {}
        self.trained = defaultdict[int, TrainedCopies](lambda: TrainedCopies(cluster))

    def of_frozen(
        self, wanted: Sequence[tuple[int, ClusterDevice, Tensor, Stamp]], progress: Progress | None
    ) -> list[StoredView]:
        """Returns the copy of each contiguous tensor at its device. Sends those whose values have changed."""
        contents: dict[int, tuple[Tensor, str]] = {}
        for key, device, tensor, stamp in wanted:
            copy = self._frozen.get((key, device))
            if copy is not None and stamp is not None and copy.stamp == stamp:
                continue
            if key not in contents:
                values = current_values([tensor])[0].reshape(-1).view(torch.uint8)
                contents[key] = values, _native.checksum(values.cpu())
            values, checksum = contents[key]
            if copy is None or copy.held.known_checksum != checksum or not copy.held.number:
                self.drop_frozen(key, device)
                copy = self._frozen[key, device] = _FrozenCopy(
                    stamp, RemoteStorage(self._cluster, device, len(values))
                )
                copy.held.copy, copy.held.known_checksum, copy.held.is_frozen = values, checksum, True
                copy.held.is_mirror = True
            copy.stamp = stamp
        storages = [self._frozen[key, device].held for key, device, *_ in wanted]
        if not all(held.number for held in storages):
            upload(storages, progress)
        views = (View.of(tensor)._replace(offset=0) for _, _, tensor, _ in wanted)
        return list(map(StoredView, storages, views))

    def drop_frozen(self, key: int, device: ClusterDevice) -> None:
        self.dropped_count += self._frozen.pop((key, device), None) is not None

    def keep(self, is_needed: Callable[[int, ClusterDevice], bool]) -> None:
        """Frees the other copies. Programs that were loaded before must not run again."""
        self._frozen = {place: copy for place, copy in self._frozen.items() if is_needed(*place)}
        for version in self.trained.values():
            version.memory, version.delivered = {}, {}
