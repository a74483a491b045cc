"""Finds the regions in which a model turns autocast off, so that ``train.precision`` leaves them in float32.

``Trainer`` and ``convert`` trace in full precision, and C++ adds the casts later (model/transforms/autocast). It
skips the nodes whose ``allows_autocast`` is false.
"""

import contextlib
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import torch

from ... import _torch
from ..ir.custom_gradient import CustomGradient
from ..ir.graph import Json, Node, Value, dependents, replay, to_json
from ..ir.sizes import Expr
from ..module import autocast, threads

if TYPE_CHECKING:
    from .trace import Trace, Traceable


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
    """Of one trace. With ``pretends``, the model is told that autocast is on outside them."""

    def __init__(self, pretends: bool) -> None:
        self._pretends = pretends
        self.was_asked = False  # whether autocast is on, and has said no

    @contextlib.contextmanager
    def recording(self, nodes: list[Node]) -> Iterator[None]:
        """The model runs inside, and a recorder appends to ``nodes``."""
        marker, outer = _Marker(nodes), list[bool]()

        def enter(region: Any, original: Any = torch.autocast.__enter__) -> Any:
            outer.append(marker.is_on)
            marker.switch(not _torch.is_region_enabled(region))
            return original(region)

        def leave(region: Any, *exception: Any, original: Any = torch.autocast.__exit__) -> Any:
            marker.switch(outer.pop())
            return original(region, *exception)

        def is_enabled(*args: Any, original: Any = torch.is_autocast_enabled, **kwargs: Any) -> bool:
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


def traced(task: "Traceable", shapes: Sequence[tuple[Expr, ...]], hints: Mapping[str, int]) -> "Trace":
    """The task's trace, with the nodes marked that mixed precision could otherwise round.

    Some models enter a region only if autocast is on. A second trace tells them so, and its marks count if
    it has the same nodes.
    """
    if task.is_called_by_python:  # such a trace holds autocast's own casts
        return task.trace(shapes, hints)
    regions = Regions(pretends=False)
    trace = replace(task, regions=regions).trace(shapes, hints)
    if regions.was_asked:
        with contextlib.suppress(Exception):
            other = replace(task, regions=Regions(pretends=True)).trace(shapes, hints)
            if _operators(other) == _operators(trace):
                for node, marked in zip(trace.nodes, other.nodes, strict=True):
                    node.allows_autocast &= marked.allows_autocast
    if all(node.allows_autocast for node in trace.nodes):
        return trace
    weights = [value for name, value in trace.sources.items() if name in trace.weights]
    signals = dependents(trace.nodes, [*weights, *(v for v in trace.inputs if v.dtype.is_floating_point)])
    for node in trace.nodes:
        if isinstance(node.op, CustomGradient):  # its backward pass follows its forward pass
            node.allows_autocast &= all(value.node.allows_autocast for value in node.args[0] if value.node)
        is_float32 = any(value.dtype == torch.float32 for value in (*node.inputs, *node.results))
        node.allows_autocast |= signals.isdisjoint(node.inputs) or not is_float32
    return trace


def _operators(trace: "Trace") -> list[Json]:
    return [node | {"autocast": None} for node in to_json(trace.nodes, [], {})["nodes"]]


def replay_marked(
    nodes: Sequence[Node], values: dict[Value, Any], size: Callable[[Expr], Any], recorded: list[Node]
) -> None:
    """``replay`` under a recorder. What it appends for a marked node, also in a backward pass, is marked."""
    marker = _Marker(recorded)
    for node in nodes:
        marker.switch(not node.allows_autocast)
        replay([node], values, size)
        for step in filter(None, {values[value].grad_fn for value in node.results} if marker.is_on else ()):
            step.register_prehook(lambda *_: marker.switch(True))
            step.register_hook(lambda *_: marker.switch(False))
    marker.switch(False)
