"""Operators that a script or a library has registered through ``torch.library``.

They exist only in the process that registered them, and may run any code.
"""

from typing import Any

import torch

from .graph import Json
from .rejection import unsupported

_BUILTIN = ("aten::", "millrace::")
_COLLECTIVES = ("c10d", "_c10d", "_dtensor", "symm_mem")
_TYPES = {"Tensor", "int", "float", "bool", "number", "str", "Device"}


def why_unsupported(op: Any) -> str:
    """Empty if a graph can call the operator."""
    schema = op._schema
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
