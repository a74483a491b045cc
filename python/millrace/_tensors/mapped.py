"""Tensors in memory that a file backs.

Mappings of safetensors files and of quantized codes are read-only: writing into one ends the process.
"""

import bisect
import contextlib
import ctypes
import errno
import functools
import itertools
import math
import mmap
import os
import shutil
import tempfile
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import IO, NamedTuple

import torch
from torch import Tensor

from .. import _native, _torch
from .._errors import Error
from .._system.cache_folder import cache_folder, spare_folders, warn_if_in_memory, warn_of_spare_folder
from . import exports

LEAST_BYTES = 64 << 10  # a smaller tensor is not worth a mapping
_LEAST_FILE_BYTES = 8 << 20
_CHUNK_BYTES = 8 << 20
_SPARE_COPIES = 16  # the disk must keep room for checkpoints


_own_files = set[str]()  # the names in /proc/self/maps of those that only Millrace writes


class InFile(NamedTuple):
    """Stands for a mapped tensor in a message to another process."""

    path: str
    key: str


class ReadOnlyBytes(NamedTuple):
    """Stands for a uint8 tensor in a file of ``SharedBytes``."""

    path: str
    offset: int
    shape: tuple[int, ...]


Portable = Tensor | InFile | ReadOnlyBytes


class SharedBytes:
    """Copies read-only uint8 tensors into files that other processes can map while this object exists.

    The tensors' own temporary files are closed, because a model may have more than a process can keep open.
    """

    def __init__(self) -> None:
        self._copies: dict[object, tuple[Tensor, ReadOnlyBytes]] = {}  # the tensor keeps its key valid

    def addresses(self, tensors: Mapping[str, Tensor]) -> dict[str, ReadOnlyBytes]:
        if new := [each for each in tensors.values() if _view_key(each) not in self._copies]:
            self._write(new)
        return {name: self._copies[_view_key(each)][1] for name, each in tensors.items()}

    def _write(self, tensors: Sequence[Tensor]) -> None:
        offsets, total = _page_offsets(tensors)
        with temporary_file(total) as path, path.open("r+b") as file:
            for each, offset in zip(tensors, offsets, strict=True):
                file.seek(offset)
                flat = each.reshape(-1)
                for first in range(0, len(flat), _CHUNK_BYTES):
                    file.write(read(flat[first : first + _CHUNK_BYTES], torch.uint8).numpy().data)
            descriptor = os.open(path, os.O_RDONLY)
        weakref.finalize(self, os.close, descriptor)
        name = str(path_of_descriptor(descriptor))
        for each, offset in zip(tensors, offsets, strict=True):
            self._copies[_view_key(each)] = each, ReadOnlyBytes(name, offset, tuple(each.shape))


def _view_key(tensor: Tensor) -> object:
    return tensor.const_data_ptr(), tensor.shape, tensor.stride()


def _page_offsets(tensors: Sequence[Tensor]) -> tuple[list[int], int]:
    """Returns where the tensors start in a file if each starts a page, and the size of that file."""
    pages = (-(-each.nbytes // mmap.PAGESIZE) for each in tensors)
    *offsets, total = itertools.accumulate((count * mmap.PAGESIZE for count in pages), initial=0)
    return offsets, total


def read_only_bytes(chunks: Iterable[Tensor], shape: Sequence[int]) -> Tensor:
    """Joins uint8 tensors in a read-only mapping of a temporary file, of which nothing is resident yet."""
    with temporary_file(math.prod(shape)) as path:
        with path.open("r+b") as file:
            file.writelines(chunk.contiguous().numpy().data for chunk in chunks)
        return _native.MappedFile(str(path)).bytes(0, list(shape))


def read(tensor: Tensor, dtype: torch.dtype) -> Tensor:
    """A contiguous copy, which leaves nothing of a mapped tensor resident."""
    copy = torch.empty(tensor.shape, dtype=dtype, device="cpu")
    _native.copy_initial(copy, tensor)
    return copy


def path_of_descriptor(descriptor: int) -> Path:
    """Returns a path by which the user's processes can open the file while this one has it open."""
    return Path(f"/proc/{os.getpid()}/fd/{descriptor}")


@contextlib.contextmanager
def temporary_file(size: int, least_free: int = 0) -> Iterator[Path]:
    """Yields the path of a file with room for ``size`` bytes. Mappings of it outlive the block.

    It is in the cache folder, because /tmp often is memory itself. It has no name there, so a process that is
    killed leaves nothing behind. If the folder has no room, the file goes to another disk, unless the caller
    can do without it and asks for ``least_free`` bytes.
    """
    folder = cache_folder()
    try:
        with _new_file(folder, size, least_free) if least_free else _new_file_anywhere(folder, size) as file:
            yield path_of_descriptor(file.fileno())
    except OSError as error:
        raise Error(
            f"cannot keep {size / 1e6:,.0f} MB of tensors in {folder} ({error.strerror}); "
            "set MILLRACE_CACHE to a folder with more room",
            code="no-space",
        ) from error


def _new_file(folder: Path, size: int, least_free: int = 0) -> IO[bytes]:
    folder.mkdir(parents=True, exist_ok=True)
    if shutil.disk_usage(folder).free < max(size, least_free):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
    with contextlib.ExitStack() as on_failure:
        file = on_failure.enter_context(tempfile.TemporaryFile(dir=folder))
        os.posix_fallocate(file.fileno(), 0, size)  # or a full disk would end the process later
        on_failure.pop_all()
    return file


def _new_file_anywhere(folder: Path, size: int) -> IO[bytes]:
    warn_if_in_memory(folder)
    try:
        return _new_file(folder, size)
    except OSError as error:
        for spare in spare_folders():
            with contextlib.suppress(OSError):
                file = _new_file(spare, size)
                warn_of_spare_folder(folder, error.strerror, spare)
                return file
        raise


def note_own_file(descriptor_path: Path) -> None:
    """Declares that no one else writes into shared mappings of this file."""
    _own_files.add(str(descriptor_path.readlink()))


def _map(path: Path, size: int, is_shared: bool) -> Tensor:
    """Maps the file's bytes. ``multiprocessing`` would try to send a whole mapping by its closed file."""
    note_own_file(path)
    whole = torch.from_file(str(path), shared=is_shared, size=size, dtype=torch.uint8, device="cpu")
    return whole.new_empty(0).set_(whole.untyped_storage()[:size])


def empty_in_file(size: int) -> Tensor:
    """Returns ``size`` bytes, whose pages the system can reclaim also after they have been written.

    If no disk has room they are in memory, so that a save can still fetch the workers' tensors.
    """
    if size >= LEAST_BYTES:
        with contextlib.suppress(Error), temporary_file(size) as path:
            return _map(path, size, is_shared=True)
    return torch.empty(size, dtype=torch.uint8, device="cpu")


def filled_in_file(shape: torch.Size, dtype: torch.dtype, fill: Callable[[Tensor], None]) -> Tensor:
    """Returns the tensor that ``fill`` writes, in a private mapping of which nothing is resident yet."""
    size = shape.numel() * dtype.itemsize
    if size < LEAST_BYTES:
        fill(small := torch.empty(shape, dtype=dtype, device="cpu"))
        return small
    with temporary_file(size) as path:
        fill(_map(path, size, is_shared=True).view(dtype).view(shape))
        return _map(path, size, is_shared=False).view(dtype).view(shape).data


def is_in_file(tensor: Tensor) -> bool:
    return in_files([tensor])[0]


def in_files(tensors: Sequence[Tensor]) -> list[bool]:
    """``is_in_file`` for many tensors at once."""
    named = {str(id(each)): each for each in tensors}
    backed = {name for name, place in _places_of_borrowed(named).items() if place is not None}
    return [str(id(each)) in backed for each in tensors]


def in_file(values: Tensor, may_share: bool) -> Tensor:
    """Returns a copy of these bytes in a file, or else in memory. With ``may_share`` it may be no copy."""
    if may_share and values.is_cpu and (values.numel() < LEAST_BYTES or is_in_file(values)):
        return values
    if values.is_cpu and values.is_contiguous() and (size := values.numel()) >= LEAST_BYTES:
        with contextlib.suppress(Error), temporary_file(size) as path, path.open("r+b") as file:
            file.write((ctypes.c_char * size).from_address(values.const_data_ptr()))  # has no page faults
            file.flush()
            return _map(path, size, is_shared=True)
    return empty_in_file(values.numel()).copy_(values)


def copies_in_file(
    tensors: Sequence[Tensor], load: Callable[[Tensor], Tensor] = lambda tensor: tensor
) -> list[Tensor] | None:
    """Copies tensors without gaps into a private mapping of a temporary file. ``load`` gives one's values.

    A copy is read and written like any tensor, and the system can drop the pages that have not been written.
    Returns None if the tensors are small, or if the file cannot be written.
    """
    offsets, total = _page_offsets(tensors)
    if total < _LEAST_FILE_BYTES:
        return None
    with contextlib.suppress(Error, RuntimeError), torch.inference_mode(False):
        with temporary_file(total, _SPARE_COPIES * total) as path, path.open("r+b") as file:
            for each, offset in zip(map(load, tensors), offsets, strict=True):
                file.seek(offset)
                file.write((ctypes.c_char * each.nbytes).from_address(each.data_ptr()))
            file.flush()
            mapping = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_COPY)
        return [
            torch.frombuffer(mapping, dtype=each.dtype, count=each.numel(), offset=offset).as_strided(
                each.shape, each.stride()
            )
            for each, offset in zip(tensors, offsets, strict=True)
        ]
    return None


class PlaceInFile(NamedTuple):
    file: str
    offset: int
    is_shared: bool  # the mapping is writable, and others' writes show in it


def _is_open_to_others(place: PlaceInFile | None) -> bool:
    return place is not None and place.is_shared and place.file not in _own_files


def in_foreign_memory(tensors: Mapping[str, Tensor]) -> list[str]:
    """Returns the names of tensors whose memory another library or process may be able to write unnoticed."""
    places = _places_of_borrowed(tensors)
    borrowed = {name for name, place in places.items() if place is None or _is_open_to_others(place)}
    return [name for name, each in tensors.items() if name in borrowed or exports.is_exported(each)]


def shared_storages(tensors: Sequence[Tensor]) -> set[int]:
    """Returns the ids of the storages that an array, the script or another process holds. These must stay."""
    named = {str(index): each for index, each in enumerate(tensors)}
    mapped = [named[name] for name, place in _places_of_borrowed(named).items() if _is_open_to_others(place)]
    others = (each for each in tensors if exports.is_exported(each) or exports.is_storage_kept(each))
    return set(map(_torch.storage_id, (*mapped, *others)))


def watch_sharing(model: torch.nn.Module) -> None:
    """Finds the arrays that share the model's memory now, and lets later ones be found."""
    exports.note_later_exports()
    named = (*model.named_parameters(), *model.named_buffers())
    own = {name: each for name, each in named if exports.has_own_memory(each)}
    has_other_users = any(exports.has_aliases(each) or _torch.use_count(each) > 1 for each in own.values())
    if has_other_users or None in _places_of_borrowed(own).values():
        exports.note_earlier_exports(list(own.values()))


def _places_of_borrowed(tensors: Mapping[str, Tensor]) -> dict[str, PlaceInFile | None]:
    """Locates the tensors whose memory PyTorch did not allocate, or has lent to NumPy."""
    borrowed = {name: each for name, each in tensors.items() if not each.untyped_storage().resizable()}
    memory = tuple([(each.const_data_ptr(), _torch.storage_id(each)) for each in borrowed.values()])
    return dict(zip(borrowed, _known_places(memory), strict=True))


@functools.lru_cache(maxsize=16)
def _known_places(memory: tuple[tuple[int, int], ...]) -> list[PlaceInFile | None]:
    """Takes each address with its storage's id, because a later mapping may get the same address."""
    return places_in_files([address for address, _ in memory]) if memory else []


def places_in_files(addresses: Sequence[int]) -> list[PlaceInFile | None]:
    """Returns the file and the offset that each address maps, or None if no file backs it."""
    lines = (
        line.split(maxsplit=5) for line in os.fsdecode(Path("/proc/self/maps").read_bytes()).splitlines()
    )
    mappings = [
        (int(begin, 16), int(end, 16), int(fields[2], 16), fields[-1], fields[1][1::2] == "ws")
        for fields in lines
        if fields[4] != "0"
        for begin, end in [fields[0].split("-")]
    ]

    def place(address: int) -> PlaceInFile | None:
        begin, end, offset, file, is_shared = mappings[
            bisect.bisect(mappings, address, key=lambda each: each[0]) - 1
        ]
        return PlaceInFile(file, offset + address - begin, is_shared) if begin <= address < end else None

    return list(map(place, addresses))
