"""A trace run by PyTorch's operators under autograd.

It is the reference for a call's graphs, and repeats a call whose gradients those cannot give. It makes the
same random draws, changes no buffer, and does not depend on what has happened to the module since.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor

from ... import _torch
from ..capture.trace import Trace
from ..ir import sizes
from ..ir.graph import Value, needed, replay
from ..passes.shares import mixes_samples


def given_values(
    trace: Trace, inputs: Sequence[Tensor], tensors: Mapping[str, Tensor], seed: int
) -> dict[Value, Tensor]:
    values = {value: tensors[name] for name, value in trace.sources.items()}
    values[trace.key] = torch.tensor([seed, 0, 0, len(inputs[0])], device="cpu")
    return values | dict(zip(trace.inputs, inputs, strict=True))


def evaluate(
    trace: Trace,
    wanted: Sequence[Value],
    given: Mapping[Value, Tensor],
    symbols: Mapping[str, int],
    parts: Sequence[int],
) -> list[Tensor]:
    """Batch normalization in training mode sees each of ``parts`` by itself."""
    values = dict(given)
    nodes = needed(trace.nodes, wanted, given.__contains__)
    last_reader = {value: node for node in nodes for value in node.inputs} | dict.fromkeys(wanted)
    for node in nodes:
        step = replace(node, outputs=[])
        step.outputs = [None if output in given else output for output in node.outputs]
        if node.name == "rnn":
            step.op = _Recurrent(node.op)
        elif mixes_samples(node) and sizes.has_batch(node.args[0].shape[:1]) and max(parts) < sum(parts):
            step.op = _NormalizeParts(node.op, [part for part in parts if part])
        replay([step], values, lambda expr: sizes.evaluate(expr, symbols))
        for value in node.inputs:
            if last_reader[value] is node:
                values.pop(value, None)
    return [values[value] for value in wanted]


class _Recurrent:
    """PyTorch's own function, which has a second derivative."""

    def __init__(self, op: Any) -> None:
        self._schema = _torch.schema(op)

    def __call__(self, mode: str, x: Tensor, state: Any, weights: Any, biases: bool, both_ways: bool) -> Any:
        initial = state if mode == "lstm" else state[0]
        return getattr(torch, mode)(x, initial, weights, biases, 1, 0.0, True, both_ways, False)


class _NormalizeParts:
    def __init__(self, op: Any, parts: list[int]) -> None:
        self._op, self._schema, self._parts = op, _torch.schema(op), parts

    def __call__(self, x: Tensor, *rest: Any) -> list[Any]:
        total = sum(self._parts)
        pieces = x.split_with_sizes([len(x) // total * part for part in self._parts])
        outputs, *statistics = zip(*(self._op(piece, *rest) for piece in pieces), strict=True)
        shares = [part / total for part in self._parts]
        means = [sum(map(torch.mul, each, shares)) for each in statistics]
        return [torch.cat(outputs), *means]
