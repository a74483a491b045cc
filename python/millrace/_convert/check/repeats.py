"""Decides when a conversion is compared with PyTorch again, and on how much of the batch.

The first comparison cannot see what only later batches show, nor a change that no guard has noticed.
"""

import heapq
import math
from collections.abc import Callable, Iterable, Mapping

from ... import _native
from ..ir import sizes
from ..ir.graph import Value, dependents, flops
from ..ir.trace import Trace
from ..passes.shares import mixes_samples
from . import check
from .trials import trial_sizes

FIRST_CALL = 100
# Of the calls' FLOPs, for one kind of comparison. A call of `parallelize` has two kinds.
_SHARE = 0.01
_SIDES = 2
_LAYER_TENSORS = 8  # about as many large weights as a layer has


class Repeats:
    """Schedules comparisons at doubling intervals. It reads no clock, so all processes decide alike."""

    def __init__(self, trace: Trace, trained: list[Value]) -> None:
        self._trace, self._trained = trace, trained
        self._flops = sizes.total(map(flops, trace.nodes))
        self._calls, self._next, self._allowance = 0, FIRST_CALL, 0.0

    def count_call(
        self, symbols: Mapping[str, int], cpu_share: Callable[[], float] = lambda: 1.0
    ) -> dict[str, int] | None:
        """If a comparison is due, returns the largest sizes that its FLOPs and the free memory allow.

        Comparisons run on this process's CPU, which does a ``cpu_share`` of the calls' work. Only that share
        of the allowance counts, except for the smallest sizes.
        """
        self._calls += 1
        self._allowance += _SHARE * self._cost(symbols)
        if self._calls < self._next:
            return None
        self._next, share = 2 * self._next, cpu_share()
        trials = trial_sizes(self._trace, symbols, any(map(mixes_samples, self._trace.nodes)))
        options = sorted(trials, key=self._cost, reverse=True)[0 if share else -1 :]
        for option in options:
            cost = _SIDES * self._cost(option) / (1 if option is options[-1] else share)
            if cost <= self._allowance + 1 and self._fits_in_memory(option, share > 0):
                self._allowance -= cost
                return option
        return None

    def _cost(self, symbols: Mapping[str, int]) -> int:
        return int(sizes.evaluate(self._flops, symbols)) or symbols["B"]

    def _fits_in_memory(self, symbols: Mapping[str, int], on_cpu: bool) -> bool:
        """Returns whether both sides' activations and a layer's gradients fit into half the free memory."""
        weights = 0 if on_cpu else _layer_bytes(self._trace.sources.values())
        each_side = activation_bytes(self._trace, symbols) + _layer_bytes(self._trained)
        return weights + _SIDES * each_side <= _native.free_memory_bytes() / 2


def _layer_bytes(weights: Iterable[Value]) -> int:
    """Estimates the largest layer's share of the weights as the checks hold it, with 16 bits widened."""
    each = (math.prod(value.shape_at({})) * max(4, value.dtype.itemsize) for value in weights)
    return sum(heapq.nlargest(_LAYER_TENSORS, each))


def activation_bytes(trace: Trace, symbols: Mapping[str, int]) -> int:
    """Sums the bytes of all results that depend on the inputs, except those whose size depends on data."""
    varying = dependents(trace.nodes, trace.inputs)
    nodes = (node for node in trace.nodes if not node.op.is_view)
    values = (value for node in nodes for value in node.results if value in varying)
    return sum(
        math.prod(value.shape_at(symbols)) * value.dtype.itemsize
        for value in values
        if all(sizes.symbols(size) <= symbols.keys() for size in value.shape)
    )


def find_mismatch(compare: Callable[[], None]) -> str:
    """Runs a comparison and describes a mismatch. Returns "" also if it cannot run, as on a bad batch."""
    try:
        compare()
    except check.Mismatch as mismatch:
        return f"on a later batch, its conversion no longer computes what PyTorch does ({mismatch})"
    except Exception:
        return ""
    return ""
