"""Describes the machine that results are measured on."""

import importlib.metadata
import platform
import re
from pathlib import Path


def describe_machine(cores: int) -> str:
    info = Path("/proc/cpuinfo").read_text()
    model = re.search(r"^model name\s*: (.*)", info, re.MULTILINE)
    vectors = " with AVX-512" if " avx512f" in info else " with AVX2" if " avx2" in info else ""
    processor = f"{cores} core{'s' * (cores > 1)} of {model[1] if model else platform.machine()}{vectors}"
    try:
        return f"{processor}, PyTorch {importlib.metadata.version('torch')}"
    except importlib.metadata.PackageNotFoundError:  # the program may be of another environment
        return processor
