"""Reads the memory of a process from /proc. Unlike getrusage, that leaves out the process's parent."""

import re
from pathlib import Path


def memory_bytes(process: int | str, fields: str, file: str = "status") -> int:
    """Sums the fields that match a regular expression. A process that has ended, but exists, has none."""
    text = Path(f"/proc/{process}/{file}").read_text()
    return 1024 * sum(map(int, re.findall(rf"(?:{fields}):\s*(\d+) kB", text)))


def peak_bytes(process: int | str = "self") -> int:
    """Returns the peak of resident memory since the last reset."""
    return memory_bytes(process, "VmHWM")


def reset_peak(process: int | str = "self") -> None:
    Path(f"/proc/{process}/clear_refs").write_text("5")


def children(process: int) -> list[int]:
    files = Path(f"/proc/{process}/task").glob("*/children")
    return [int(child) for file in files for child in file.read_text().split()]
