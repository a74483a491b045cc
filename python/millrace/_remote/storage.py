"""Memory that a worker holds for the script, and its transfer in both directions."""

import contextlib
import ctypes
import itertools
import weakref
from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Protocol

import torch
from torch import Tensor

from .. import _native
from .._errors import is_process_loss
from .._launch.hosts import in_phase
from .._tensors import mapped
from .cluster import Cluster, ClusterDevice, Regrouped
from .history import Contents, restore
from .interrupted_save import set_aside_interrupted_save
from .link import WorkerLink

_CHUNK_BYTES = 4 << 20
_FETCHED_BYTES = 16 << 20  # in one reply
LEAST_CACHED_BYTES = 16 << 10

Progress = Callable[[ClusterDevice, int, int, int], None]  # the bytes sent, those that were cached, and all


class WriteWatcher(Protocol):
    def before_write(self, storage: "RemoteStorage") -> None: ...


class RemoteStorage:
    """Bytes at a device. They are valid on its worker if ``number`` is not 0, and in ``copy`` if that is set.

    They are sent only when the worker first needs them. At the script's own device, ``copy`` is the memory
    itself. ``example`` has the values of some earlier time, on which conversions are checked. A storage that
    was made like a weight, as an optimizer's state is, has that weight as its ``leader`` and moves with it.
    Without a copy, its ``origin`` tells how to restore it if its worker is lost.

    It is valid in its ``slices`` too, if it has any: consecutive parts at several devices.
    """

    copy: Tensor | None = None
    example: Tensor | None = None
    origin: Contents | None = None
    leader: "RemoteStorage | None" = None
    slices: "Sequence[RemoteStorage]" = ()
    number = writes = 0
    is_weight = is_frozen = is_streamed = False
    is_copy_shared = False  # with a clone
    is_mirror = False  # of memory that the script has elsewhere
    was_cloned = is_read_only = False
    is_in_host_memory = False  # of its worker, although its device is a GPU
    known_checksum = ""  # of a copy that is never written
    lent_checksum = ""  # of the copy when the script got its address
    _followers: "weakref.WeakSet[RemoteStorage] | None" = None
    _of_copy: "weakref.ref[Contents] | None" = None
    _watchers: "tuple[weakref.ref[WriteWatcher], ...]" = ()

    def __init__(self, cluster: Cluster, device: ClusterDevice, size: int) -> None:
        self.cluster, self.device, self.size = cluster, device, size
        self.serial = next(_serials)  # never used again, unlike its id
        _storages.add(self)

    def __del__(self) -> None:
        self._free()

    def _free(self) -> None:
        if self.number and self.device.link is not None:
            self.device.link.forgotten.append(self.number)
        self.number = 0

    @property
    def is_lost(self) -> bool:
        if self.slices:
            return self.copy is None and any(each.is_lost for each in self.slices)
        return self.copy is None and self.origin is None and self.device.is_lost and self.size > 0

    def location(self) -> ClusterDevice:
        """Returns its device, which is the script's if its worker was lost and there is a copy."""
        if self.device.is_lost:
            self.move(self.cluster.script_device)
        return self.device

    @property
    def is_training_state(self) -> bool:
        """Whether it is a weight, or was made like a trained one, as gradients and optimizer state are."""
        return self.is_weight or (self.leader is not None and not self.leader.is_frozen)

    @property
    def is_irreplaceable(self) -> bool:
        """Whether training cannot go on without its worker."""
        return self.copy is None and self.is_training_state and not (self.is_frozen and self.origin)

    def contents(self) -> Contents | None:
        """Returns its present bytes for a history. Nothing is recorded for a worker whose loss is fatal."""
        if self.device.link is not None and self.device.link.has_only_copies:
            return None
        if self.copy is None:
            return self.origin
        if (known := self._contents_in_copy()) is None:
            known = Contents(self.copy, is_borrowed=True)
            self._of_copy = weakref.ref(known)
        return known

    def _contents_in_copy(self) -> Contents | None:
        known = self._of_copy() if self._of_copy else None
        return known if known is not None and known.values is self.copy else None

    def _before_copy_is_written(self) -> None:
        if (known := self._contents_in_copy()) is not None:
            known.values = mapped.in_file(self.values(), may_share=False)

    def check(self) -> None:
        for each in self.slices if self.copy is None else ():
            each.check()
        if self.is_lost:
            raise Regrouped(
                f"the only copy of a tensor was on {self.device.name}, which was lost; "
                f"{set_aside_interrupted_save() if self.is_training_state else ''}start again from a "
                "checkpoint, as `millrace run --max-restarts` does. Training continues after such a loss if "
                'the trained weights stay with the script, as with train={"trained_weights": "script"}',
                code="peer-lost",
            )

    def _note_only_copy(self) -> None:
        if (link := self.device.link) is not None and not link.has_only_copies and self.is_training_state:
            self.cluster.note_only_copies(link, True)

    def follow(self, other: "RemoteStorage") -> None:
        leader = other if other.is_weight else other.leader
        if leader is not None and leader is not self:
            self.leader = leader
            leader._followers = leader._followers or weakref.WeakSet()
            leader._followers.add(self)
            self._note_only_copy()
            for each in self.slices:
                each.follow(leader)

    def followers(self) -> list["RemoteStorage"]:
        return [each for each in self._followers or () if each.leader is self]

    def watch(self, watcher: WriteWatcher) -> None:
        others = [each for each in self._watchers if each() not in (None, watcher)]
        self._watchers = (*others, weakref.ref(watcher))

    def tell_watchers(self) -> None:
        references, self._watchers = self._watchers, ()
        for reference in references:
            if (watcher := reference()) is not None:
                watcher.before_write(self)

    def _count_write(self) -> None:
        if self.is_read_only:
            raise RuntimeError("cannot write through a conjugate view of a tensor that a worker holds")
        self.writes += 1
        if self._watchers:
            self.tell_watchers()

    def before_write(self, is_recorded: bool = False) -> None:
        """Call it before the memory at its device is written. A worker must have the values.

        If the write ``is_recorded``, the old values remain its origin until the caller sets the new one.
        """
        self._count_write()
        self.slices = ()
        if self.device.link is not None:
            self.copy, self.origin = None, self.contents() if is_recorded else None
            if self.is_irreplaceable:
                self._note_only_copy()
        elif self.is_copy_shared and self.copy is not None:
            self.copy = self.copy.clone()
        self.is_copy_shared = False

    def divide(self, parts: Sequence[tuple[ClusterDevice, int]]) -> None:
        """Gives a worker's storage slices of so many bytes at these devices, through the script."""
        values, slices = self.values(), []
        if self.is_weight:
            values = self.copy = self.example = mapped.in_file(values, may_share=True)
        for (device, size), part in zip(
            parts, values.split_with_sizes([size for _, size in parts]), strict=True
        ):
            slices.append(
                each := RemoteStorage(
                    self.cluster, self.cluster.script_device if device.is_lost else device, size
                )
            )
            each.copy = mapped.in_file(part, may_share=False) if each.device.link else part.clone()
            each.is_weight = self.is_weight  # following it would be a cycle, and delay freeing both
            if self.leader is not None:
                each.follow(self.leader)
        self._free()
        self.slices = slices
        self.cluster.joins_of_slices += 1

    def join(self) -> None:
        """Replaces its slices by a copy in the script."""
        if self.slices and not self.is_lost:
            self.values()
            self.slices = ()

    def before_write_of_slices(self) -> None:
        self._count_write()
        self._free()
        self.copy, self.origin, self.is_copy_shared = None, None, False

    def replace(self, values: Tensor) -> None:
        """Takes these bytes as its new values. Its device must be a worker's."""
        self._count_write()
        self._free()
        self.copy, self.origin, self.is_copy_shared, self.slices = values, None, False, ()
        if self.example is not None:
            self.example = values

    def own_values(self) -> Tensor:
        """Returns ``values`` in memory that no clone shares, for code that tells tensors apart by address."""
        values = self.values()
        if self.is_copy_shared:
            self.copy, self.is_copy_shared = mapped.in_file(values, may_share=False).to(values.device), False
        return self.values()

    def lend(self) -> Tensor:
        """Returns the current bytes for code that bypasses the dispatcher, and may write them."""
        values = self.own_values()
        self._before_copy_is_written()
        if not self.lent_checksum and (self.number or self.slices):
            self.lent_checksum = _native.checksum(values.cpu())
        return values

    def take_back(self) -> None:
        """Adopts what has been written since ``lend``. Call it before a worker reads the storage."""
        before, self.lent_checksum = self.lent_checksum, ""
        if before and self.copy is not None and _native.checksum(self.copy.cpu()) != before:
            self.replace(self.copy)

    def clone(self, in_script: bool = False) -> "RemoteStorage":
        """Returns a storage at the same device, which shares the script's copy if the worker lacks this one.

        With ``in_script`` it always does, and so takes none of the worker's memory until it is used.
        """
        self.take_back()
        if in_script:
            self.values()
        device = self.device if in_script else self.location()
        clone, link = RemoteStorage(self.cluster, device, self.size), device.link
        clone.follow(self)
        clone.example = self.example
        if link is None and self.copy is not None:
            clone.copy = self.copy.clone()
        elif self.slices and self.copy is None:
            clone.slices = [each.clone() for each in self.slices]
        elif link is None or not self.number or in_script:
            clone.copy, clone.is_copy_shared, self.is_copy_shared = self.copy, True, True
        else:
            clone.number, clone.origin = next(self.cluster.numbers), self.contents()
            source, target = ([each.number, "uint8", 0, [self.size], [1]] for each in (self, clone))
            command = {"do": "op", "op": "aten::clone", "args": [{"value": "0"}, None]}
            self.cluster.send(link, command | {"in": [source], "out": [target], "device": self.device.index})
        return clone

    def values(self) -> Tensor:
        """Returns the current bytes in the script, which are not to be written."""
        if self.copy is None:
            fetch([self])
        assert self.copy is not None
        return self.copy

    def note_handover(self, device: ClusterDevice, number: int) -> None:
        """Call it when another worker has received the bytes under this number."""
        self._free()
        self.device, self.number = device, number
        if self.is_irreplaceable:
            self._note_only_copy()

    def move(self, device: ClusterDevice) -> None:
        """Gives it another device, through the script."""
        if device is self.device:
            return
        values = self.values()
        if device.link is None:  # where an ordinary tensor may write it unnoticed
            self.tell_watchers()
        if device is self.device:
            return
        self._free()
        self.device, self.slices = device, ()
        if device.link is None:
            if self.is_copy_shared or values.device != device.torch_device:
                self.copy = mapped.in_file(values, may_share=False).to(device.torch_device)
            self._before_copy_is_written()
            self.example, self.is_copy_shared = None, False


_serials = itertools.count()
_storages = weakref.WeakSet[RemoteStorage]()


def storages_of(cluster: Cluster) -> list[RemoteStorage]:
    return [each for each in _storages if each.cluster is cluster]


def review_only_copies(cluster: Cluster) -> None:
    """Notes which workers no longer have the only copy of a trained tensor, as after a move."""
    if links := [link for link in cluster.links if link.has_only_copies and not link.is_lost]:
        owners = {each.device.link for each in storages_of(cluster) if each.is_irreplaceable}
        for link in links:
            cluster.note_only_copies(link, link in owners)


def shorten_histories(cluster: Cluster) -> None:
    """Fetches the storages that operators have computed, unless that takes more memory than it frees.

    Weights are always fetched, because their copies are in files. Call it before each operator.
    """
    if not Contents.begin_review():
        return
    computed = [each for each in storages_of(cluster) if each.origin and each.origin.step]
    if sum(each.size for each in computed) > Contents.kept_bytes:
        computed = [each for each in computed if each.is_weight or each.leader is not None]
    cluster.notice_losses()  # which raises the error of a queued operator
    for group in (computed, *([each] for each in computed)):
        try:
            fetch(group)
        except Exception as error:  # the result of a failed operator concerns only its readers
            if is_process_loss(error):
                raise


def _by_worker(storages: Iterable[RemoteStorage]) -> dict[WorkerLink, list[RemoteStorage]]:
    groups = defaultdict(list)
    for storage in dict.fromkeys(storages):
        storage.check()
        if storage.device.link is not None:
            groups[storage.device.link].append(storage)
    return groups


def upload(storages: Iterable[RemoteStorage], progress: Progress | None = None) -> None:
    """Sends those that are neither on their workers nor in their caches. May raise ``Regrouped``."""
    for link, group in _by_worker(each for each in storages if not each.number).items():
        cluster, total = group[0].cluster, sum(each.size for each in group)
        frozen = (each for each in group if each.is_frozen and each.size >= LEAST_CACHED_BYTES)
        checksums = {each: _checksum(each) for each in frozen}
        _open_cached(link, checksums)
        sent = sum(each.size for each in checksums if each.number and checksums[each] in cluster.prefetched)
        cached = sum(each.size for each in group if each.number) - sent
        for storage in (each for each in group if not each.number):
            number = next(cluster.numbers)
            for count in _write(link, storage, number, range(storage.size)):
                sent += count
                if progress is not None and count >= LEAST_CACHED_BYTES and sent + cached < total:
                    progress(storage.device, sent, cached, total)
            if storage in checksums:
                command = {"do": "cache", "storage": number, "checksum": checksums[storage]}
                cluster.send(link, command | {"required": storage.is_streamed})
            storage.number = number
            _release_copy(storage)
        for storage in checksums:
            _release_copy(storage)
        if progress is not None:
            cluster.ask(link)
            progress(group[0].device, sent, cached, total)


def _checksum(storage: RemoteStorage) -> str:
    if storage.known_checksum:
        return storage.known_checksum
    checksum = _native.checksum(values := storage.values().cpu())
    _native.release_pages(values)
    return checksum


def _open_cached(link: WorkerLink, checksums: dict[RemoteStorage, str]) -> None:
    if not checksums:
        return
    cluster = next(iter(checksums)).cluster
    cluster.stop_prefetch()
    numbers = {each: next(cluster.numbers) for each in checksums}
    commands = (
        {"do": "open", "storage": number, "device": each.device.index, "size": each.size}
        | {"checksum": checksums[each]}
        for each, number in numbers.items()
    )
    for (storage, number), is_cached in zip(
        numbers.items(), cluster.ask(link, *commands).answers, strict=True
    ):
        storage.number = number if is_cached else 0


def allocate(storage: RemoteStorage) -> None:
    """Creates a storage on its worker, with undefined bytes."""
    assert storage.device.link is not None
    storage.check()
    number = next(storage.cluster.numbers)
    deque(_write(storage.device.link, storage, number, range(0)), maxlen=0)
    storage.number = number


def _write(link: WorkerLink, storage: RemoteStorage, number: int, part: range) -> Iterator[int]:
    """Sends the bytes in chunks, and yields the size of each."""
    command = {"do": "write", "storage": number, "device": storage.device.index, "size": storage.size}
    command |= {"host": True} if storage.is_in_host_memory else {}
    for offset in part[::_CHUNK_BYTES] or [0]:
        payload = b""
        if part:
            chunk = storage.values()[offset : min(offset + _CHUNK_BYTES, part.stop)].cpu()
            payload = ctypes.string_at(chunk.const_data_ptr(), chunk.numel())
        storage.cluster.send(link, command | {"offset": offset}, payload)
        yield len(payload)


def _release_copy(storage: RemoteStorage) -> None:
    """Frees the script's memory. A weight stays in a file, to be saved or sent again.

    So does any other tensor of the script, unless it shares the fate of a trained weight.
    """
    has_example = storage.example is not None or storage.is_weight
    if not has_example and (storage.is_mirror or storage.is_training_state):
        storage.copy = None
    else:
        storage.copy = mapped.in_file(storage.values(), may_share=True)
        storage.example = storage.copy if has_example else None
        _native.release_pages(storage.copy)


def fetch(storages: Iterable[RemoteStorage]) -> None:
    """Gives each a current copy. Small ones take one round trip for all workers together.

    It restores those of a lost worker, and raises ``Regrouped`` only if it cannot.
    """
    wanted = list(storages)
    while wanted := [each for each in wanted if each.copy is None]:
        for each in wanted:
            each.check()
        if sliced := next((each for each in wanted if each.slices), None):
            _join_slices(sliced)
            continue
        if lost := next((each for each in wanted if each.origin and each.device.is_lost), None):
            _restore_lost(lost)
            continue
        hosts = next((each.cluster.hosts for each in wanted if each.is_training_state), None)
        with contextlib.suppress(Regrouped), in_phase(hosts, "fetching weights from the workers"):
            _fetch(wanted)


def _join_slices(storage: RemoteStorage) -> None:
    fetch(storage.slices)
    values = _empty_copy(storage)
    with torch.inference_mode(False):
        torch.cat([each.values() for each in storage.slices], out=values)
    storage.copy, storage.origin = values, None
    storage.cluster.joins_of_slices += 1


def _restore_lost(wanted: RemoteStorage) -> None:
    """Restores the cluster's other lost storages too, because their histories overlap."""
    lost = {each: each.origin for each in storages_of(wanted.cluster) if each.origin and each.device.is_lost}
    with in_phase(wanted.cluster.hosts, "computing a lost worker's tensors again"):
        with contextlib.suppress(Exception):  # the result of a failed operator concerns only its readers
            restore(lost.values())
        restore([lost[wanted]])
    for storage, origin in lost.items():
        if origin.values is not None:
            storage.copy, storage.origin, storage.is_copy_shared = origin.values, None, True


def _fetch(storages: list[RemoteStorage]) -> None:
    for storage in (each for each in storages if not each.size):
        storage.copy, storage.origin = mapped.empty_in_file(0), None
    rounds = {link: _read_rounds(group) for link, group in _by_worker(s for s in storages if s.size).items()}
    targets: dict[RemoteStorage, Tensor] = {}
    while asked := {link: parts for link, each in rounds.items() if (parts := next(each, None))}:
        cluster = storages[0].cluster
        for link, parts in asked.items():
            reads = ({"do": "read", "storage": s.number, "offset": at, "count": n} for s, at, n in parts)
            cluster.start_asking(link, *reads)
        for link, parts in asked.items():
            pieces = cluster.reply(link).payload.split_with_sizes([count for *_, count in parts])
            for (storage, offset, count), piece in zip(parts, pieces, strict=True):
                if offset == 0:
                    targets[storage] = _empty_copy(storage)
                targets[storage][offset : offset + count] = piece
                if offset + count == storage.size:
                    storage.copy, storage.origin = targets.pop(storage), None


def _empty_copy(storage: RemoteStorage) -> Tensor:
    with torch.inference_mode(False):
        if storage.is_weight or storage.leader is not None or storage.size > _FETCHED_BYTES:
            return mapped.empty_in_file(storage.size)
        return torch.empty(storage.size, dtype=torch.uint8, device="cpu")


def _read_rounds(storages: list[RemoteStorage]) -> Iterator[list[tuple[RemoteStorage, int, int]]]:
    """Yields the storages, offsets and counts of each reply."""
    parts, room = [], _FETCHED_BYTES
    for storage in storages:
        offset = 0
        while offset < storage.size:
            count = min(room, storage.size - offset)
            parts.append((storage, offset, count))
            offset, room = offset + count, room - count
            if room == 0:
                yield parts
                parts, room = [], _FETCHED_BYTES
    yield parts
