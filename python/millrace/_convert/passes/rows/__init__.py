"""Skips the rows that cannot reach a program's outputs (docs/dead-rows.md).

A row is the part of a tensor at one sample and one position. ``liveness`` finds the rows that each node
must compute, as ``sets`` that the graphs derive from the batch. ``equal`` leaves out the rows that
repeat another sample's, and ``packing`` rewrites the layers.
"""

from ...ir.trace import Trace
from ..cuts import Layer
from ..shares import MicrobatchProgram
from .equal import causal_grid, share_equal_rows
from .liveness import analyse
from .packing import packed


def skip_dead_rows(trace: Trace, program: MicrobatchProgram, layers: list[Layer]) -> list[Layer]:
    if any(node.name.startswith("as_strided") for node in program.nodes):  # packing changes strides
        return layers
    liveness = analyse(trace, program, layers)
    if not share_equal_rows(liveness, layers) and (grid := causal_grid(layers)):
        whole = analyse(trace, program, layers, grid)  # outputs that are read whole have equal rows too
        liveness = whole if share_equal_rows(whole, layers) else liveness
    return [packed(layer, liveness, trace) for layer in layers]
