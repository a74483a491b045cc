"""Replaces patterns of PyTorch's operators by fused ones.

The passes run on finished layers, so they change neither the trace nor where it is cut.
"""

from dataclasses import replace

from ..cuts import Layer
from . import attention


def with_attention(layer: Layer) -> Layer:
    return replace(layer, nodes=attention.fuse(layer.nodes, [*layer.outputs, *layer.updates.values()]))
