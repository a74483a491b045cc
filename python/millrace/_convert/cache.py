"""Stores on disk what follows from a trace, such as its graphs, under a hash of that trace.

Traces themselves are never stored: only running the model's code shows what it computes today.
"""

import contextlib
import functools
import hashlib
import itertools
import json
import os
import tempfile
from pathlib import Path
from typing import Any

import torch

from .. import _native
from .._quantized import encoding_of
from .._system.cache_folder import cache_folder, trim_once
from .capture.tracer import Traceable
from .ir.graph import to_json
from .ir.trace import Trace


def digest(content: object) -> str:
    return hashlib.sha256(json.dumps(content, default=str).encode()).hexdigest()


@functools.cache
def converter_digest() -> str:
    return digest([file.read_text() for file in sorted(Path(__file__).parent.rglob("*.py"))])


def key(task: Traceable, trace: Trace, context: object) -> str:
    """Hashes a trace: its operators and constants, the branches taken, and each custom backward pass.

    The other backward passes are PyTorch's formulas, so its version stands for them.
    """
    return digest(
        [
            [torch.__version__, torch.version.git_version, converter_digest()],
            [type(task.model).__name__, task.names, sorted(task.trained)],
            to_json(trace.nodes, [*trace.outputs, *trace.updates.values()], {}),
            [(node.scope, [value.dtype for value in node.results]) for node in trace.nodes],
            [one.function == other.function for one, other in itertools.pairwise(trace.nodes)],
            [list(trace.updates), sorted(trace.weights), list(trace.guards.items())],
            [(value.dtype, value.shape) for value in trace.inputs],
            [(name, each.dtype, each.shape, encoding_of(each)) for name, each in trace.tensors.items()],
            [sorted(_native.pass_switches()[0]), context],  # the disabled passes
        ]
    )


def entry_of(trace_key: str, purpose: object) -> str:
    """Names one of the entries that follow from a trace."""
    return f"{trace_key}-{digest(purpose)}"


def _folder() -> Path:
    return cache_folder() / "conversions"


def load(name: str) -> Any:
    """Returns the JSON value that was stored under this name, or None. Passes to dump must run again."""
    _, dumped, _ = _native.pass_switches()
    with contextlib.suppress(OSError, RuntimeError, ValueError, LookupError, TypeError):
        file = _folder() / f"{name}.json"
        entry = json.loads(file.read_bytes())
        with contextlib.suppress(OSError):
            os.utime(file)  # the least recently used files are deleted first
        if not dumped and entry["digest"] == digest([name, entry["manifest"]]):
            return entry["manifest"]
    return None


def store(name: str, value: object) -> None:
    with contextlib.suppress(OSError, RuntimeError):
        trim_once(cache_folder())
        _folder().mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=_folder()) as aside:
            draft = Path(aside) / f"{name}.json"
            draft.write_text(json.dumps({"digest": digest([name, value]), "manifest": value}))
            draft.replace(_folder() / draft.name)


def delete(prefix: str) -> None:
    """Deletes the entry of this name, or all entries of the trace with this key."""
    with contextlib.suppress(OSError, RuntimeError):
        for file in _folder().glob(f"{prefix}*.json"):
            file.unlink(missing_ok=True)
