"""Gives PyTorch's processes tcmalloc. With glibc's defaults, each step faults its activations in again."""

import ctypes.util
import importlib
import multiprocessing.forkserver
import os
from collections.abc import Sequence
from pathlib import Path
from typing import Any
from unittest import mock

from .processes import RunError


def find_tcmalloc() -> str:
    if name := ctypes.util.find_library("tcmalloc_minimal") or ctypes.util.find_library("tcmalloc"):
        return name
    raise RunError("a fair comparison needs tcmalloc for PyTorch; on Debian, install libtcmalloc-minimal4")


def check_tcmalloc() -> None:
    """The dynamic loader only warns if it cannot preload a library."""
    if "libtcmalloc" not in Path("/proc/self/maps").read_text():
        raise RunError("tcmalloc was not loaded into PyTorch's process")


class ForkServer:
    """Runs with tcmalloc, and has this process's modules, so that the children of both start alike."""

    def __init__(self) -> None:
        self._library = find_tcmalloc()
        self._modules: list[str] = []

    def preload(self, modules: Sequence[str]) -> None:
        """None of the server's children may be running."""
        if new := [name for name in modules if name not in self._modules]:
            server: Any = multiprocessing.forkserver
            server._forkserver._stop()
            server.set_forkserver_preload(self._modules + new)
            with mock.patch.dict(os.environ, LD_PRELOAD=self._library):
                server.ensure_running()
            for name in new:
                importlib.import_module(name)
            self._modules += new
