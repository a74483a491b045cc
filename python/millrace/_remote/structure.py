"""Estimates a model's layers from its submodules, for placing weights before any call has been profiled."""

import itertools
import operator
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import TypedDict

import torch
from torch import Tensor
from torch.nn import Module

from .. import _torch
from .._convert.weights.unread import UnreadTensor
from .._quantized import codes_of
from .device_choice import size_of
from .moves import can_move

_LEAST_BUFFER_BYTES = 1 << 20  # a smaller buffer stays with the script
_TOKENS, _SAMPLES = 128, 64  # of the assumed batch


class InputCosts(TypedDict):
    """See ScriptInput in millrace/planning/sim/script_costs.h."""

    bytes: float
    is_streamed: bool
    layers: list[int]


@dataclass
class LayerCosts:
    """A profile of a chain of layers, the weights that each reads, and the batch to plan for.

    The script's host keeps the ``first_layers`` and the ``last_layers``. The products are in ``dtype``.
    The remaining fields describe a profiled call: its traffic with the script, and what its graphs allow.
    """

    profile: dict[str, object]
    names: list[str]
    weights: list[list[Tensor]]
    batch: int
    ties: list[tuple[str, str, str, int]] = field(default_factory=list)  # see millrace/planning/sim/ties.h
    first_layers: int = 1
    last_layers: int = 1
    dtype: torch.dtype = torch.float32
    inputs: list[InputCosts] = field(default_factory=list)
    output_bytes: int = 0
    most_replicas: int = 1
    mixes_samples: bool = False
    can_sum_calls: bool = False
    hides_training: bool = False  # most weights are trained, but this call has frozen some of them

    def all_weights(self) -> list[Tensor]:
        return [each for layer in self.weights for each in layer]


def own_weights(module: Module) -> list[Tensor]:
    """Returns the parameters and large buffers of the module itself that could live on a worker.

    A quantized weight is placed as its codes.
    """
    # Module's own iterators take many times as long, and every call of the model comes here for each module.
    found = [codes_of(each) for each in _torch.parameters(module).values() if each is not None]
    found = [each for each in found if isinstance(each, UnreadTensor) or can_move(each)]
    for each in _torch.buffers(module).values():
        if each is not None and can_move(each) and size_of(each) >= _LEAST_BUFFER_BYTES:
            found.append(each)
    return list({id(each): each for each in found}.values()) if len(found) > 1 else found


def weights_of(module: Module) -> list[Tensor]:
    return list({id(each): each for part in module.modules() for each in own_weights(part)}.values())


def registered_tensors(model: Module) -> list[Tensor]:
    """Returns all parameters and buffers, with repeats. It is much faster than the module's iterators."""
    found: list[Tensor | None] = []
    level, values = [model], operator.methodcaller("values")
    while level:
        for registry in (_torch.parameters, _torch.buffers):
            found += itertools.chain.from_iterable(map(values, filter(None, map(registry, level))))
        children = itertools.chain.from_iterable(map(values, filter(None, map(_torch.children, level))))
        level = [each for each in children if each is not None]
    return [each for each in found if each is not None]


def _blocks_in(module: Module) -> list[Module]:
    """Returns the children that are repeated blocks, as in a transformer's list of layers."""
    numbered = [child for name, child in module.named_children() if name[-1].isdigit() and weights_of(child)]
    composite = [child for child in numbered if any(map(weights_of, child.children()))]
    return composite if len(composite) > 1 else []


def _units(module: Module, path: str, limit: float) -> Iterator[tuple[str, list[Module], bool]]:
    """Yields each unit's name and modules, and whether it is a block. One above ``limit`` is divided."""
    if own_weights(module):
        yield path or "model", [module], False
    blocks = _blocks_in(module)
    for name, child in module.named_children():
        inner = f"{path}.{name}".lstrip(".")
        is_large = sum(map(size_of, weights_of(child))) > limit
        if child in blocks and not (is_large and any(map(_blocks_in, child.modules()))):
            yield inner, list(child.modules()), True
        else:
            yield from _units(child, inner, limit)


def _own_elements(module: Module) -> int:
    values = {
        id(codes_of(each)): each.numel()
        for each in module.parameters(recurse=False)
        if can_move(codes_of(each))
    }
    return sum(values.get(id(each), each.numel()) for each in own_weights(module))


def estimated_costs(
    model: Module, num_devices: int, flops_per_s: float, trains: bool = True
) -> LayerCosts | None:
    """Assumes that a layer's work follows the size of its matrices. Returns None without weights.

    Unless it ``trains``, all weights count as frozen.
    """
    total = sum(map(size_of, weights_of(model)))
    units = list(_units(model, "", total / (2 * num_devices)))
    if not units:
        return None
    layers, weights, seen = [], [], set[int]()
    for name, modules, _ in units:
        weights.append([each for module in modules for each in own_weights(module)])
        new = [each for each in weights[-1] if id(each) not in seen]
        seen.update(map(id, new))
        multiplying = (module for module in modules if not isinstance(module, torch.nn.Embedding))
        elements = sum(map(_own_elements, multiplying))
        seconds = 2 * _TOKENS * (elements + 1) / flops_per_s
        trained = [size_of(each) for each in new if trains and each.requires_grad]
        layers.append(
            {"name": name, "output_bytes": 0, "stash_bytes": 0}
            | dict.fromkeys(("forward_s", "input_gradient_s", "weight_gradient_s"), seconds)
            | {"parameter_bytes": sum(trained), "largest_weight_bytes": max(trained, default=0)}
            | {"frozen_bytes": sum(map(size_of, new)) - sum(trained)}
        )
    blocks = [index for index, (*_, is_block) in enumerate(units) if is_block] or [1, len(units) - 2]
    profile = {
        "artifact": "profile",
        "version": 1,
        "model": "",
        "samples_per_microbatch": 1,
        "layers": layers,
    }
    first, last = max(1, blocks[0]), max(1, len(units) - 1 - blocks[-1])
    names, dtype = [name for name, *_ in units], _product_dtype(model)
    return LayerCosts(profile, names, weights, _SAMPLES, [], first, last, dtype)


def _product_dtype(model: Module) -> torch.dtype:
    """Returns that of a GPU's autocast if it is on, and otherwise that of most weights."""
    if torch.is_autocast_enabled("cuda"):
        return torch.get_autocast_dtype("cuda")
    elements = Counter[torch.dtype]()
    for each in model.parameters():
        elements[each.dtype] += 0 if torch.nn.parameter.is_lazy(each) else each.numel()
    return max(elements, key=elements.__getitem__, default=torch.float32)
