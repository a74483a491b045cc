"""Stores the results of conversions on disk, under a hash of what they were made from."""

import contextlib
import functools
import hashlib
import itertools
import json
import os
import stat
import tempfile
from pathlib import Path
from typing import Any

import torch

from .. import _native
from .._cache_folder import cache_folder, trim_once
from .._quantized import encoding_of
from .capture.tracer import Traceable
from .ir.graph import to_json
from .ir.trace import Trace

_CHECKSUM_BYTES = 32


def digest(content: object) -> str:
    return hashlib.sha256(json.dumps(content, default=str).encode()).hexdigest()


@functools.cache
def converter_digest() -> str:
    return digest([file.read_text() for file in sorted(Path(__file__).parent.rglob("*.py"))])


def key(task: Traceable, trace: Trace, context: object) -> str:
    """Hashes a trace, which holds the model's behaviour: operators, constants, and the branches taken."""
    return digest(
        [
            torch.__version__,
            converter_digest(),
            [type(task.model).__name__, task.names, sorted(task.trained)],
            to_json(trace.nodes, [*trace.outputs, *trace.updates.values()], {}),
            [node.scope for node in trace.nodes],
            [one.function == other.function for one, other in itertools.pairwise(trace.nodes)],
            [list(trace.updates), sorted(trace.weights), list(trace.guards.items())],
            [(value.dtype, value.shape) for value in trace.inputs],
            [(name, each.dtype, each.shape, encoding_of(each)) for name, each in trace.tensors.items()],
            [sorted(_native.pass_switches()[0]), context],  # the disabled passes
        ]
    )


def _file(name: str, suffix: str) -> Path:
    return cache_folder() / "conversions" / f"{name}{suffix}"


def _read(name: str, suffix: str) -> bytes:
    """Returns a file's content, or nothing if it is missing. Passes to dump must run again."""
    _, dumped, _ = _native.pass_switches()
    with contextlib.suppress(OSError, RuntimeError):
        content = b"" if dumped else _file(name, suffix).read_bytes()
        with contextlib.suppress(OSError):
            os.utime(_file(name, suffix))  # the least recently used files are deleted first
        return content
    return b""


def _write(name: str, suffix: str, content: bytes, mode: int = 0o666) -> None:
    with contextlib.suppress(OSError, RuntimeError):
        trim_once(cache_folder())
        file = _file(name, suffix)
        file.parent.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=file.parent) as aside:
            draft = Path(aside) / file.name
            draft.touch(mode)
            draft.write_bytes(content)
            draft.replace(file)


def load(name: str) -> Any:
    """Returns the JSON value that was stored under this name, or None."""
    content = _read(name, ".json")
    with contextlib.suppress(ValueError, LookupError, TypeError):
        entry = json.loads(content)
        if entry["digest"] == digest([name, entry["manifest"]]):
            return entry["manifest"]
    return None


def store(name: str, manifest: object) -> None:
    _write(name, ".json", json.dumps({"digest": digest([name, manifest]), "manifest": manifest}).encode())


def _checksum(name: str, content: bytes) -> bytes:
    return hashlib.sha256(name.encode() + content).digest()


def load_bytes(name: str) -> bytes | None:
    """Returns the bytes that this user has stored under the name. They may be a pickle, which runs code."""
    with contextlib.suppress(OSError, RuntimeError):
        status = _file(name, ".bin").stat()
        if status.st_uid == os.geteuid() and not status.st_mode & (stat.S_IWGRP | stat.S_IWOTH):
            checksum, content = (whole := _read(name, ".bin"))[:_CHECKSUM_BYTES], whole[_CHECKSUM_BYTES:]
            return content if checksum == _checksum(name, content) else None
    return None


def store_bytes(name: str, content: bytes) -> None:
    _write(name, ".bin", _checksum(name, content) + content, 0o600)
