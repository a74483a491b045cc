"""Limits a command's memory, disk reads and CPU time, with Linux control groups of version 1. Needs root."""

import contextlib
import os
import sys
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from .links import SKIPPED

_ENTER = 'echo $$ > "$0/cgroup.procs" && exec "$@"'
_CPU_PERIOD_US = 10_000  # the kernel's least quota is a tenth of this


@dataclass
class Limits:
    memory: Path
    disks: Path

    def command(self, words: list[str]) -> list[str]:
        return ["sh", "-c", _ENTER, str(self.memory), "sh", "-c", _ENTER, str(self.disks), *words]

    def limit_reads(self, folder: Path, bytes_per_s: float) -> None:
        """The folder must be on a whole disk, and not on a partition."""
        disk = folder.stat().st_dev
        rule = f"{os.major(disk)}:{os.minor(disk)} {int(bytes_per_s)}"
        (self.disks / "blkio.throttle.read_bps_device").write_text(rule)


@dataclass
class CpuQuota:
    folder: Path

    def enter(self) -> None:
        """Puts the calling process, and those that it starts, under the quota."""
        (self.folder / "cgroup.procs").write_text(str(os.getpid()))

    def command(self, words: list[str]) -> list[str]:
        return ["sh", "-c", _ENTER, str(self.folder), *words]

    def limit(self, cores: float) -> None:
        (self.folder / "cpu.cfs_period_us").write_text(str(_CPU_PERIOD_US))
        (self.folder / "cpu.cfs_quota_us").write_text(str(round(cores * _CPU_PERIOD_US)))

    def lift(self) -> None:
        (self.folder / "cpu.cfs_quota_us").write_text("-1")


@contextlib.contextmanager
def _group(controller: str, name: str) -> Iterator[Path]:
    """Makes a group within this process's own, so that the limits of that still hold."""
    rows = (line.split(":", 2) for line in Path("/proc/self/cgroup").read_text().splitlines())
    try:
        own = next(path for _, controllers, path in rows if controller in controllers.split(","))
        (folder := Path(f"/sys/fs/cgroup/{controller}{own}") / f"millrace-{os.getpid()}-{name}").mkdir()
    except (StopIteration, OSError):
        print(f"skipped: cannot make a control group of version 1 for {controller}", file=sys.stderr)
        sys.exit(SKIPPED)
    try:
        yield folder
    finally:
        deadline = time.monotonic() + 30
        while (folder / "cgroup.procs").read_text() and time.monotonic() < deadline:
            time.sleep(0.1)
        folder.rmdir()


@contextlib.contextmanager
def limited(name: str, memory_bytes: float) -> Iterator[Limits]:
    """The limit includes the page cache, so that files are really read again."""
    with _group("memory", name) as memory, _group("blkio", name) as disks:
        (memory / "memory.limit_in_bytes").write_text(str(int(memory_bytes)))
        yield Limits(memory, disks)


@contextlib.contextmanager
def cpu_quota(name: str) -> Iterator[CpuQuota]:
    """It has no limit at first."""
    with _group("cpu", name) as folder:
        yield CpuQuota(folder)


def evict(folder: Path) -> None:
    """Drops the folder's files from the page cache."""
    for path in folder.iterdir():
        with path.open("rb") as file:
            os.fsync(file.fileno())
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
