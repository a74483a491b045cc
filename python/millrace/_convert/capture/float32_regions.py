"""Finds the regions in which a model turns autocast off, so that ``train.precision`` leaves them in float32.

``Trainer`` and ``convert`` trace in full precision, and C++ adds the casts later (model/transforms/autocast).
It skips the nodes whose ``allows_autocast`` is false.
"""

import contextlib
import sys
from collections.abc import Callable, Iterator, Sequence

import torch
from torch import Tensor

from ... import _torch
from ..ir.custom_gradient import CustomGradient
from ..ir.graph import Node, Value, dependents, replay, to_json
from ..ir.model_format import NodeEntry
from ..ir.sizes import Expr
from ..ir.trace import Trace
from ..module import autocast, threads


class _Marker:
    """Marks the nodes that are appended to a list while it is switched on."""

    def __init__(self, nodes: list[Node]) -> None:
        self._nodes, self._first = nodes, len(nodes)
        self.is_on = False

    def switch(self, is_on: bool) -> None:
        for node in self._nodes[self._first :] if self.is_on else ():
            node.allows_autocast = False
        self._first, self.is_on = len(self._nodes), is_on


class Regions:
    """Marks one trace's regions. With ``pretends``, tells the model that autocast is on outside them."""

    def __init__(self, pretends: bool) -> None:
        self._pretends = pretends
        self.was_asked = False  # whether autocast is on, and has said no

    @contextlib.contextmanager
    def recording(self, nodes: list[Node]) -> Iterator[None]:
        """Marks the nodes that a recorder appends to ``nodes`` while the model is in such a region."""
        marker, outer = _Marker(nodes), list[bool]()

        def enter(
            region: torch.autocast, original: Callable[..., object] = torch.autocast.__enter__
        ) -> object:
            outer.append(marker.is_on)
            marker.switch(not _torch.is_region_enabled(region))
            return original(region)

        def leave(
            region: object, *exception: object, original: Callable[..., object] = torch.autocast.__exit__
        ) -> object:
            marker.switch(outer.pop())
            return original(region, *exception)

        def is_enabled(
            *args: str, original: Callable[..., bool] = torch.is_autocast_enabled, **kwargs: str
        ) -> bool:
            caller = sys._getframe(2).f_code.co_name
            if (answer := bool(original(*args, **kwargs))) or marker.is_on or caller == "__enter__":
                return answer
            if self._pretends or caller == "maybe_autocast":  # of Transformers, which only enters a region
                return True
            self.was_asked = True
            return False

        with (
            autocast.applied(autocast.settings()),  # the model may restore what it was told
            threads.replaced(torch.autocast, "__enter__", enter),
            threads.replaced(torch.autocast, "__exit__", leave),
            threads.replaced(torch, "is_autocast_enabled", is_enabled),
        ):
            yield


def traced(trace_with: Callable[[Regions], Trace]) -> Trace:
    """Traces, and marks the nodes that mixed precision must not round.

    Some models enter a region only if autocast is on. A second trace tells them so, and its marks count if
    it has the same nodes.
    """
    trace = trace_with(regions := Regions(pretends=False))
    if regions.was_asked:
        with contextlib.suppress(Exception):
            other = trace_with(Regions(pretends=True))
            if _operators(other) == _operators(trace):
                for node, marked in zip(trace.nodes, other.nodes, strict=True):
                    node.allows_autocast &= marked.allows_autocast
    if all(node.allows_autocast for node in trace.nodes):
        return trace
    floats = [value for value in trace.inputs if value.dtype.is_floating_point]
    signals = dependents(trace.nodes, [*trace.weight_values, *floats])
    for node in trace.nodes:
        if isinstance(node.op, CustomGradient):  # its backward pass follows its forward pass
            node.allows_autocast &= all(value.node.allows_autocast for value in node.args[0] if value.node)
        is_float32 = any(value.dtype == torch.float32 for value in (*node.inputs, *node.results))
        node.allows_autocast |= signals.isdisjoint(node.inputs) or not is_float32
    return trace


def _operators(trace: Trace) -> list[NodeEntry]:
    return [{**node, "autocast": True} for node in to_json(trace.nodes, [], {})["nodes"]]


def replay_marked(
    nodes: Sequence[Node], values: dict[Value, Tensor], size: Callable[[Expr], object], recorded: list[Node]
) -> None:
    """Replays under a recorder, and marks what it records for a marked node, also in the backward pass."""
    marker = _Marker(recorded)
    for node in nodes:
        marker.switch(not node.allows_autocast)
        replay([node], values, size)
        for step in filter(None, {values[value].grad_fn for value in node.results} if marker.is_on else ()):
            step.register_prehook(lambda *_: marker.switch(True))
            step.register_hook(lambda *_: marker.switch(False))
    marker.switch(False)
