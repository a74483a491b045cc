"""The folder of conversions and temporary files."""

import functools
import os
from pathlib import Path

from .. import _native
from .._errors import warn
from .._wording import byte_count


def cache_folder() -> Path:
    """Raises RuntimeError if that needs a home folder and there is none."""
    if chosen := os.environ.get("MILLRACE_CACHE"):
        return Path(chosen)
    return Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "millrace"


def spare_folders() -> list[Path]:
    """Returns the folders on a disk that take temporary files when the cache folder cannot."""
    folders = (os.environ.get("TMPDIR"), "/var/tmp", "/tmp", ".")
    return [Path(each) for each in folders if each and not _native.is_memory_backed(each)]


def check_room_to_save(size: int) -> None:
    """Warns unless the cache folder has room on a disk for so many bytes of the workers' tensors."""
    folder = cache_folder()
    if (free := _native.writable_bytes(str(folder))) >= size:
        warn_if_in_memory(folder)
        return
    spare = next((each for each in spare_folders() if _native.writable_bytes(str(each)) >= size), None)
    problem = f"has only {byte_count(free)} free" if free else "is full or cannot be written"
    warn(
        f"millrace: a save passes up to {byte_count(size)} of the workers' tensors through the cache folder "
        f"{folder}, which {problem}, so it will use {spare.absolute() if spare else 'memory'}; set "
        "MILLRACE_CACHE to a folder with more room"
    )


@functools.cache
def warn_if_in_memory(folder: Path) -> None:
    if _native.is_memory_backed(str(folder)):
        warn(
            f"millrace: the cache folder {folder} is in memory (tmpfs), so the weights that are kept there "
            "take memory that no plan counts; set MILLRACE_CACHE to a folder on a disk"
        )


@functools.cache
def warn_of_spare_folder(folder: Path, reason: str | None, spare: Path) -> None:
    warn(
        f"millrace: cannot keep tensors in {folder} ({reason}), so they go to {spare.absolute()}; set "
        "MILLRACE_CACHE to a folder with more room"
    )


@functools.cache
def trim_once(folder: Path) -> None:
    """Deletes the least recently used files that exceed ``MILLRACE_CACHE_BYTES``."""
    _native.trim_cache(str(folder))
