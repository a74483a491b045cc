"""Finds rotary position embeddings: ``x * cos + turned(x) * sin``."""

import itertools

import torch
from torch import Tensor

from ...ir.graph import Value
from ...ir.operators import AutogradContext, millrace, save_arguments
from .rewriter import FLOATS, Rewriter, is_last_dim


def fuse(graph: Rewriter, output: Value) -> None:
    if len(output.shape) != 4 or output.dtype not in FLOATS:
        return
    for terms in graph.operands(output, "add"):
        for (x, cos), (turned, sin) in itertools.product(*(graph.operands(term, "mul") for term in terms)):
            operands = x, cos, turned, sin
            if not all(isinstance(each, Value) and each.dtype == output.dtype for each in operands):
                continue
            for interleaved in (False, True):
                if x.shape == turned.shape == output.shape and _is_turned(graph, turned, x, interleaved):
                    graph.replace([output], millrace.rotary.default, x, cos, sin, interleaved, False)


def _is_turned(graph: Rewriter, turned: Value, x: Value, interleaved: bool) -> bool:
    """Returns whether it has ``(-b, a)`` for each pair ``(a, b)`` of ``x``."""
    width, reshape = x.shape[-1], graph.producer(turned, "reshape")
    join = (
        reshape and graph.producer(reshape.args[0], "stack") if interleaved else graph.producer(turned, "cat")
    )
    if not join or len(join.args[0]) != 2 or not is_last_dim(join.args[1], join.results[0]):
        return False
    negation = graph.producer(join.args[0][0], "neg")
    if not negation or not isinstance(width, int) or width % 2:
        return False
    every, half = range(width), width // 2
    expected = (every[::2], every[1::2]) if interleaved else (every[:half], every[half:])
    return (_columns(graph, join.args[0][1], x), _columns(graph, negation.args[0], x)) == expected


def _columns(graph: Rewriter, part: Value, x: Value) -> range | None:
    """Returns the columns of ``x`` that ``part`` consists of, if it is a slice of ``x``."""
    node = graph.producer(part, "slice", "split", "split_with_sizes")
    if not node or node.args[0] is not x or not is_last_dim(node.named["dim"], x):
        return None
    if node.name == "slice":
        is_fixed = all(isinstance(bound, int | None) for bound in node.args[2:])
        return range(x.shape[-1])[slice(*node.args[2:])] if is_fixed else None
    pieces = node.results[: node.results.index(part) + 1]
    widths = [width for piece in pieces if isinstance(width := piece.shape[-1], int)]
    return range(sum(widths[:-1]), sum(widths)) if len(widths) == len(pieces) else None


def _differentiate(ctx: AutogradContext, gradient: Tensor) -> tuple[Tensor | None, ...]:
    x, cos, sin, interleaved, transposed = ctx.arguments
    of_cos = of_sin = None
    if any(ctx.needs_input_grad[1:3]):
        turned, factor = (gradient, x) if transposed else (x, gradient)
        of_cos, of_sin = (
            x * gradient,
            millrace.rotary(turned, torch.zeros_like(cos), factor, interleaved, False),
        )
    return millrace.rotary(gradient, cos, sin, interleaved, not transposed), of_cos, of_sin, None, None


torch.library.register_fake("millrace::rotary", lambda x, *_: x.new_empty(x.shape))
torch.library.register_autograd("millrace::rotary", _differentiate, setup_context=save_arguments)
