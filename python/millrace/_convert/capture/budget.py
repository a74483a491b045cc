"""Ends a conversion that would take far longer than the calls that it serves.

Converting takes time per operator, and a call mostly per FLOP. Operators are counted, not seconds, so that
a repeated run decides alike.
"""

import contextlib
import contextvars
from collections.abc import Iterator
from typing import Any

from torch.overrides import TorchFunctionMode

from ..ir import sizes
from ..ir.graph import flops
from .tracer import Tracer

FREE_OPERATORS = 500
_FLOPS_PER_OPERATOR = 1e6
_scale = contextvars.ContextVar[float | None]("millrace.budget", default=None)


class OverBudget(BaseException):
    """Ends a trace, even through the model's own ``except Exception``."""


@contextlib.contextmanager
def limited(factor: float | None) -> Iterator[None]:
    """Allows a trace ``factor`` times the usual number of operators, or with None any number."""
    token = _scale.set(factor)
    try:
        yield
    finally:
        _scale.reset(token)


def enforced(tracer: Tracer) -> contextlib.AbstractContextManager[object]:
    factor = _scale.get()
    return contextlib.nullcontext() if factor is None else _Counter(tracer, factor)


class _Counter(TorchFunctionMode):
    def __init__(self, tracer: Tracer, scale: float) -> None:
        super().__init__()
        self._nodes, self._hints, self._scale = tracer.recorder.nodes, tracer.hints, scale
        # The model's large operators may come last, but each weight takes part in one.
        self._least_flops = (
            2 * tracer.hints["B"] * sum(each.numel() for each in tracer.task.model.parameters())
        )
        self._allowed = self._limit(0)

    def _limit(self, traced_flops: float) -> float:
        return self._scale * (FREE_OPERATORS + max(traced_flops, self._least_flops) / _FLOPS_PER_OPERATOR)

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if len(self._nodes) > self._allowed:
            counted = (node for node in self._nodes if node.results)
            self._allowed = self._limit(sum(sizes.evaluate(flops(node), self._hints) for node in counted))
            if len(self._nodes) > self._allowed:
                raise OverBudget
        return func(*args, **(kwargs or {}))
