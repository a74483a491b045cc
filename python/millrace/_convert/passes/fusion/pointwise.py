"""Rewrites that leave fewer passes over memory, and need no operator of their own."""

import math

import torch

from ...ir.graph import Node, Value, aten, readers
from ..cuts import Layer
from .rewriter import FLOATS, FULL_PRECISION, Rewriter

_ACTIVATIONS = {"gelu", "relu", "sigmoid", "silu", "tanh"}
_WIDE_RANGE = (*FULL_PRECISION, torch.bfloat16)  # a factor may overflow float16 where the product does not


def fuse_gelu(graph: Rewriter, output: Value) -> None:
    """Fuses ``0.5 * x * (1 + tanh(sqrt(2 / pi) * (x + 0.044715 * x ** 3)))``."""

    def source(value: Value, factor: float) -> Value | None:
        found = graph.unscaled(value)
        return found[0] if found[1] == factor else None

    for half, gate in graph.operands(output, "mul"):
        for tangent, one in graph.operands(gate, "add"):
            tanh = graph.producer(tangent, "tanh") if one == 1 and output.dtype in FLOATS else None
            for x, cubic in graph.operands(
                source(tanh.args[0], math.sqrt(2 / math.pi)) if tanh else None, "add"
            ):
                if source(half, 0.5) is x and graph.base(source(cubic, 0.044715), 3) is x:
                    graph.replace([output], aten.gelu.default, x, approximate="tanh")


def scale_narrow_factor(graph: Rewriter, output: Value) -> None:
    """Turns ``(a @ b) * s`` into ``(a * s) @ b`` where ``a`` is much smaller, as in a low-rank adapter."""
    scaling = graph.producer(output, "mul", "div")
    scaled, factor = graph.unscaled(output)
    if not scaling or scaled is not scaling.args[0] or output.dtype not in _WIDE_RANGE:
        return
    reshape = graph.producer(scaled, "reshape")
    matrix = reshape.args[0] if reshape else scaled
    product = graph.producer(matrix, "mm")
    if not product or not all(map(graph.has_one_use, (scaled, matrix))):
        return
    left, right = product.args
    if not all(isinstance(size, int) for size in right.shape) or 2 * right.shape[0] > right.shape[1]:
        return
    left = graph.emit(aten.mul.Tensor, left.dtype, left.shape, left, factor)
    if reshape:
        matrix = graph.emit(product.op, matrix.dtype, matrix.shape, left, right)
        graph.replace([output], reshape.op, matrix, reshape.args[1])
    else:
        graph.replace([output], product.op, left, right)


def delay_activations(layer: Layer) -> list[Node]:
    """Moves each activation down to a multiplication that is its first reader, as in SwiGLU.

    The two then form one pointwise chain, and so do their gradients.
    """
    uses = readers(layer.nodes)
    delayed: dict[Node, list[Node]] = {}
    result = []
    for node in layer.nodes:
        reader = next(iter(uses[node.results[0]]), None)
        if node.name in _ACTIVATIONS and reader and reader.name == "mul":
            delayed.setdefault(reader, []).append(node)
        else:
            result += [*delayed.get(node, []), node]
    return result
