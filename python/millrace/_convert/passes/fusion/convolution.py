"""Finds short causal convolutions: depthwise ones that pad both ends of a sequence, and then cut off one."""

from ...ir.graph import Value, aten
from .rewriter import Rewriter, is_last_dim


def pad_only_the_start(graph: Rewriter, output: Value) -> None:
    """Pads the input with its channels last, as the products around it have them. Then no result is cut."""
    cut = graph.producer(output, "slice")
    node = cut and graph.producer(cut.args[0], "convolution")
    if not cut or not node or len(output.shape) != 3 or not graph.has_one_use(cut.args[0]):
        return
    x, weight, named = node.args[0], node.args[1], node.named
    samples, channels, length = x.shape
    if (
        output.shape != x.shape
        or not is_last_dim(cut.named["dim"], output)
        or cut.named["start"] not in (0, None)
    ):
        return
    if named["transposed"] or named["groups"] != channels or [*named["stride"], cut.named["step"]] != [1, 1]:
        return
    (padding,), (dilation,) = named["padding"], named["dilation"]
    if not isinstance(taps := weight.shape[2], int) or padding != (taps - 1) * dilation:
        return
    longer = ("add", padding, length) if not isinstance(length, int) else padding + length
    rows = graph.emit(aten.transpose.int, x.dtype, (samples, length, channels), x, 1, 2)
    rows = graph.emit(
        aten.constant_pad_nd.default, x.dtype, (samples, longer, channels), rows, [0, 0, padding, 0]
    )
    padded = graph.emit(aten.transpose.int, x.dtype, (samples, channels, longer), rows, 1, 2)
    named.update(input=padded, padding=[0])
    graph.replace([output], node.op, **named)
