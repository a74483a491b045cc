"""Runs a trace with PyTorch's operators under autograd.

It is the reference for a call's graphs, and repeats a call whose gradients those cannot give. It makes the
same random draws, changes no buffer, and does not depend on what has happened to the module since.
"""

import functools
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from ..._quantized import QuantizedTensor
from ..ir import sizes
from ..ir.graph import Node, Operator, Value, invoke, needed, readers, replay
from ..ir.trace import Trace
from ..module import stand_ins
from ..passes.shares import mixes_samples


def given_values(
    trace: Trace, inputs: Sequence[Tensor], tensors: Mapping[str, Tensor], seed: int
) -> dict[Value, Tensor]:
    """Returns what the trace reads. Of a quantized weight, ``tensors`` may hold just the codes."""
    values = {value: tensors[name] for name, value in trace.sources.items()}
    for value, tensor in values.items():
        if value.encoding and tensor.dtype == torch.uint8:
            values[value] = QuantizedTensor.from_codes(tensor, value.encoding)
    values[trace.key] = torch.tensor([seed, 0, 0, len(inputs[0])], device="cpu")
    return values | dict(zip(trace.inputs, inputs, strict=True))


def evaluate(
    trace: Trace,
    wanted: Sequence[Value],
    given: Mapping[Value, Tensor],
    symbols: Mapping[str, int],
    parts: Sequence[int],
    releases_pages: bool = False,
) -> list[Tensor]:
    """Computes the ``wanted`` values. Batch norm in training mode sees each of ``parts`` by itself.

    If it ``releases_pages``, weights in files are resident for one operator only.
    """
    values = dict(given)
    nodes = needed(trace.nodes, wanted, given.__contains__)
    uses, kept = readers(nodes), set(wanted)
    for node in nodes:
        step = Node(node.op, node.args, [])
        step.set_outputs([None if output in given else output for output in node.outputs])
        call: Callable[..., object] = _recurrent if node.name == "rnn" else invoke
        if mixes_samples(node) and sizes.has_batch(node.args[0].shape[:1]) and max(parts) < sum(parts):
            call = functools.partial(_normalize_parts, [part for part in parts if part])
        replay([step], values, lambda expr: sizes.evaluate(expr, symbols), call)
        for value in node.inputs:
            if releases_pages and value in values:
                stand_ins.release_pages(values[value])
            if uses[value][-1] is node and value not in kept:
                values.pop(value, None)
    return [values[value] for value in wanted]


def _recurrent(op: Operator, args: Sequence[Any]) -> object:
    """Calls PyTorch's own function, which has a second derivative."""
    mode, x, state, weights, biases, both_ways = args
    initial = state if mode == "lstm" else state[0]
    return getattr(torch, mode)(x, initial, weights, biases, 1, 0.0, True, both_ways, False)


def _normalize_parts(parts: list[int], op: Operator, args: Sequence[Any]) -> object:
    (x, *rest), total = args, sum(parts)
    pieces = x.split_with_sizes([len(x) // total * part for part in parts])
    outputs, *statistics = zip(*(op(piece, *rest) for piece in pieces), strict=True)
    shares = [part / total for part in parts]
    return [torch.cat(outputs), *(sum(map(torch.mul, each, shares)) for each in statistics)]
