"""The device of tests/support/test_device.h, for tests of the order of streams. Others use simulated_gpus.

It cannot be unloaded, so it needs a process of its own.
"""

import contextlib
import ctypes
import functools
import importlib
import json
import os
import subprocess
import sys
import tempfile
from collections import Counter
from pathlib import Path

import forking
import torch
from torch.utils.backend_registration import _DummyBackendModule

NAME = "privateuseone"


def _path():
    return Path(os.environ["MILLRACE"]).parents[1] / "tests/libmillrace_mock_device.so"


@functools.cache
def _library():
    library = ctypes.CDLL(str(_path()))
    library.millrace_register_mock_device()
    backend = _DummyBackendModule()
    backend.device_count = lambda: 2
    backend.get_amp_supported_dtype = lambda: [torch.bfloat16, torch.float16]
    torch.accelerator.empty_cache = lambda: None  # it needs a caching allocator
    torch._register_device_module(NAME, backend)
    # This operator's schema hides that it writes the statistics, so the fallback would lose them.
    torch.library.impl("aten::native_batch_norm", "PrivateUse1", torch._native_batch_norm_legit)
    return library


def load():
    """Returns the name of its device type."""
    _library()
    return NAME


def is_loaded():
    return _library.cache_info().currsize > 0


def load_in_workers():
    """Makes the programs that this process starts load the device."""
    os.environ["LD_PRELOAD"] = str(_path())


def take_counts():
    """Since the last call: the totals of mock_device_module.cc, and the calls of each operator."""
    counts = Counter()
    visitor = ctypes.CFUNCTYPE(None, ctypes.c_char_p, ctypes.c_int64)
    _library().millrace_take_mock_counts(visitor(lambda name, count: counts.update({name.decode(): count})))
    return counts


@contextlib.contextmanager
def ignoring_stream_waits():
    _library().millrace_ignore_mock_calls(1)  # IgnoredDeviceCalls::Kind::kStreamWaits
    try:
        yield
    finally:
        _library().millrace_ignore_mock_calls(0)


def run(function, *args):
    """Calls a function of a file in this folder with the device loaded. Arguments and result are JSON."""
    call = json.dumps([Path(function.__code__.co_filename).stem, function.__name__, args])
    with tempfile.TemporaryDirectory() as folder:
        subprocess.run([*forking.python(), __file__, call], cwd=folder, check=True, timeout=600)
        return json.loads(Path(folder, "result.json").read_text())


if __name__ == "__main__":
    torch.set_num_threads(1)
    importlib.import_module("mock_device").load()
    module, name, arguments = json.loads(sys.argv[1])
    Path("result.json").write_text(json.dumps(getattr(importlib.import_module(module), name)(*arguments)))
