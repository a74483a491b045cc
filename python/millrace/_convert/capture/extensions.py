"""Operators that a script or a library has registered through ``torch.library``.

They exist only in the process that registered them, and may run any code.
"""

import contextlib
from collections.abc import Mapping
from typing import Any

import torch

from ... import _torch
from ..ir import sizes
from ..ir.graph import Json, Node, replay
from ..rejection import unsupported
from .guards import Guards
from .watcher import Watcher

_BUILTIN = ("aten::", "millrace::")
_COLLECTIVES = ("c10d", "_c10d", "_dtensor", "symm_mem")
_TYPES = {"Tensor", "int", "float", "bool", "number", "str", "Device"}


def why_unsupported(op: Any) -> str:
    """Empty if a graph can call the operator."""
    schema = _torch.schema(op)
    if op.namespace.startswith(_COLLECTIVES):
        return "communicates with other processes"
    if any(formal.alias_info for formal in schema.arguments):
        return "writes into an argument or returns a view"
    if torch.Tag.nondeterministic_seeded in op.tags:
        return "draws from PyTorch's random generator"
    if {_element_type(result) for result in schema.returns} != {"Tensor"}:
        return "does not return only tensors"
    others = {_element_type(formal) for formal in schema.arguments} - _TYPES
    return f"takes an argument of type {min(others)}" if others else ""


def _element_type(formal: Any) -> str:
    return str(formal.type).rpartition("[")[2].rstrip("]")


def gradient_formula(op: Any) -> list[Any]:
    """The Python functions that a trace turns into the backward pass of a ``custom_op``."""
    definition = _torch.OPDEFS.get(op.name()) if isinstance(op, _torch.OpOverload) else None  # type: ignore[no-untyped-call]
    return list(_torch.custom_op_backward(definition)) if definition else []


def reject_state(node: Node, symbols: Mapping[str, int]) -> None:
    """Tries a ``custom_op`` once, and undoes what it changes. The checks would advance its state."""
    if (definition := _torch.OPDEFS.get(node.op.name())) is None:
        return
    tensors = []

    def keep(label: str, value: Any) -> None:
        if type(value) is torch.Tensor:
            tensors.append((label, value, value.clone()))

    inputs = {
        value: torch.ones([sizes.evaluate(size, symbols) for size in value.shape], dtype=value.dtype)
        for value in node.inputs
    }
    watcher = Watcher(Guards(), {"": _torch.custom_op_function(definition)}, keep)
    generator = torch.get_rng_state()
    with watcher, contextlib.suppress(Exception):  # it may not accept these values
        replay([node], inputs, lambda size: sizes.evaluate(size, symbols))
    changed = watcher.undo_changes()[0]
    changed += [] if torch.equal(generator, torch.get_rng_state()) else ["PyTorch's random generator"]
    for label, tensor, before in tensors:
        if not torch.equal(tensor, before):
            changed.append(label)
            tensor.data.copy_(before)
    for label in changed:
        raise unsupported(node.path, f"{node.op.name()} changes {label}", "keep its state in a buffer")


def _reject(manifest: Json, limit: str, advice: str) -> None:
    keys = ("forward", "input_gradient", "weight_gradient")
    graphs = [(layer["name"], layer[key]) for layer in manifest["layers"] for key in keys if key in layer]
    for path, graph in [*graphs, ("", manifest["statistics"])]:
        for node in graph["nodes"]:
            if not node["op"].startswith(_BUILTIN):
                reason = f"{node['op']} is registered through torch.library, and {limit}"
                raise unsupported(path, reason, advice)


def reject_in_folder(manifest: Json) -> None:
    _reject(manifest, "a model folder holds only PyTorch's own operators", "use the model from Python")


def reject_in_other_processes(manifest: Json) -> None:
    _reject(manifest, "the other local processes do not have it", "use threads or a launcher")
