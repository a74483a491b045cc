"""Replaces patterns of PyTorch's operators by fused ones.

The passes run on finished layers, so they change neither the trace nor where it is cut.
"""

from dataclasses import replace

from ...ir.graph import Node, Value
from ..cuts import Layer
from . import attention, pointwise, rms_norm, rotary
from .rewriter import Rewriter

_RULES = [
    rms_norm.fuse,
    rms_norm.fuse_weight,
    rotary.fuse,
    pointwise.fuse_gelu,
    pointwise.scale_narrow_factor,
]


def _results(layer: Layer) -> list[Value]:
    return [*layer.outputs, *layer.updates.values()]


def with_attention(layer: Layer) -> Layer:
    return replace(layer, nodes=attention.fuse(layer.nodes, _results(layer)))


def fused_nodes(layer: Layer) -> list[Node]:
    """With all other fusions. They come last, so that no other pass needs rules for their operators."""
    return pointwise.delay_activations(Rewriter(layer.nodes, _results(layer)).run(_RULES))
