"""Stores checked manifests on disk, under a hash of the trace that they were made from."""

import contextlib
import functools
import hashlib
import itertools
import json
import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import torch

from .. import _native
from .._cache_folder import cache_folder, trim_once
from .._quantized import encoding_of
from .capture.tracer import Traceable
from .ir.graph import to_json
from .ir.trace import Trace


def digest(content: object) -> str:
    return hashlib.sha256(json.dumps(content, default=str).encode()).hexdigest()


@functools.cache
def _converter_digest() -> str:
    return digest([file.read_text() for file in sorted(Path(__file__).parent.rglob("*.py"))])


def key(task: Traceable, trace: Trace, context: object) -> str:
    """Hashes a trace, which holds the model's behaviour: operators, constants, and the branches taken."""
    return digest(
        [
            torch.__version__,
            _converter_digest(),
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


def _file(name: str) -> Path:
    return cache_folder() / "conversions" / f"{name}.json"


def load(name: str) -> Any:
    """Returns the JSON value that was stored under this name, or None. Passes to dump must run again."""
    _, dumped, _ = _native.pass_switches()
    with contextlib.suppress(OSError, RuntimeError, ValueError, LookupError, TypeError):
        entry = json.loads(_file(name).read_text())
        if entry["digest"] == digest([name, entry["manifest"]]) and not dumped:
            with contextlib.suppress(OSError):
                _file(name).touch()  # the least recently used files are deleted first
            return entry["manifest"]
    return None


def store(name: str, manifest: Mapping[str, object]) -> None:
    with contextlib.suppress(OSError, RuntimeError):
        trim_once(cache_folder())
        file = _file(name)
        file.parent.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=file.parent) as aside:
            draft = Path(aside) / file.name
            draft.write_text(json.dumps({"digest": digest([name, manifest]), "manifest": manifest}))
            draft.replace(file)
