"""Operators that a script or a library has registered through ``torch.library``.

They exist only in the process that registered them, and may run any code.
"""

import contextlib
from collections.abc import Mapping

import torch

from ... import _torch
from ..ir import sizes
from ..ir.graph import Node, replay
from ..ir.model_format import Manifest, graphs_of
from ..module.guards import Guards
from ..rejection import unsupported
from .watcher import Watcher

_BUILTIN = ("aten::", "millrace::")
_COLLECTIVES = ("c10d", "_c10d", "_dtensor", "symm_mem")
_TYPES = {"Tensor", "int", "float", "bool", "number", "str", "Device"}


def why_unsupported(op: _torch.OpOverload) -> str:
    """Says why a graph cannot call the operator, or returns "" if it can."""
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


def _element_type(formal: torch.Argument) -> str:
    return str(formal.type).rpartition("[")[2].rstrip("]")


def gradient_formula(op: object) -> list[object]:
    """Returns the Python functions that a trace turns into the backward pass of a ``custom_op``."""
    definition = _torch.OPDEFS.get(op.name()) if isinstance(op, _torch.OpOverload) else None  # type: ignore[no-untyped-call]
    return list(_torch.custom_op_backward(definition)) if definition else []


def reject_state(node: Node, symbols: Mapping[str, int]) -> None:
    """Raises if a trial of a ``custom_op`` changes any state, which the checks would advance."""
    if (definition := _torch.OPDEFS.get(node.op.name())) is None:
        return
    tensors = []

    def keep(label: str, value: object) -> None:
        if type(value) is torch.Tensor:
            tensors.append((label, value, value.clone()))

    inputs = {value: torch.ones(value.shape_at(symbols), dtype=value.dtype) for value in node.inputs}
    watcher = Watcher(Guards(), {"": _torch.custom_op_function(definition)}, keep)
    generator = torch.get_rng_state()
    with watcher, contextlib.suppress(Exception):  # it may not accept these values
        replay([node], inputs, lambda size: sizes.evaluate(size, symbols))
    changed = watcher.changes.undo()[0]
    changed += [] if torch.equal(generator, torch.get_rng_state()) else ["PyTorch's random generator"]
    for label, tensor, before in tensors:
        if not torch.equal(tensor, before):
            changed.append(label)
            tensor.data.copy_(before)
    for label in changed:
        raise unsupported(node.path, f"{node.op.name()} changes {label}", "keep its state in a buffer")


def _reject(manifest: Manifest, limit: str, advice: str) -> None:
    graphs = [(layer["name"], graph) for layer in manifest["layers"] for graph in graphs_of(layer)]
    for path, graph in [*graphs, ("", manifest["statistics"])]:
        for node in graph["nodes"]:
            if not node["op"].startswith(_BUILTIN):
                reason = f"{node['op']} is registered through torch.library, and {limit}"
                raise unsupported(path, reason, advice)


def reject_in_folder(manifest: Manifest) -> None:
    _reject(manifest, "a model folder holds only PyTorch's own operators", "use the model from Python")


def reject_in_other_processes(manifest: Manifest) -> None:
    _reject(manifest, "the other local processes do not have it", "use threads or a launcher")
