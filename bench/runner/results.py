"""Keeps raw results in JSON files, and describes the machine that they are measured on."""

import importlib.metadata
import json
import os
import platform
import re
from pathlib import Path
from typing import Any

from .program import ROOT


def describe_machine(cores: int | None = None) -> str:
    """Counts by default the cores that this process may use."""
    cores = cores or len(os.sched_getaffinity(0))
    info = Path("/proc/cpuinfo").read_text()
    model = re.search(r"^model name\s*: (.*)", info, re.MULTILINE)
    vectors = " with AVX-512" if " avx512f" in info else " with AVX2" if " avx2" in info else ""
    processor = f"{cores} core{'s' * (cores > 1)} of {model[1] if model else platform.machine()}{vectors}"
    try:
        return f"{processor}, PyTorch {importlib.metadata.version('torch')}"
    except importlib.metadata.PackageNotFoundError:  # the program may be of another environment
        return processor


def published_file(benchmark: str) -> Path:
    return ROOT / f"bench/{benchmark}.json"


def raw_results(benchmark: str) -> Any:
    """Reads the committed results of bench/BENCHMARK.py."""
    return json.loads(published_file(benchmark).read_text())


def load_results(file: Path) -> dict[str, Any]:
    """Returns the file's entries, or none if it does not exist."""
    return dict(json.loads(file.read_text())) if file.exists() else {}


def write_whole(file: Path, text: str) -> None:
    """Replaces a file at once, so that an interrupted benchmark leaves the earlier results."""
    if file.exists() and not file.is_file():  # a device or a pipe
        file.write_text(text)
        return
    file = file.resolve()
    draft = file.with_name(f".{file.name}.{os.getpid()}")
    draft.write_text(text)
    draft.replace(file)


def save_results(file: Path | None, results: object, indent: int | None = 1, sort_keys: bool = False) -> None:
    """Does nothing without a file."""
    if file:
        write_whole(file, json.dumps(results, indent=indent, sort_keys=sort_keys) + "\n")


def save_entry(file: Path | None, name: str, entry: object) -> None:
    """Replaces one entry of a file, and keeps the others."""
    if file:
        save_results(file, load_results(file) | {name: entry})
