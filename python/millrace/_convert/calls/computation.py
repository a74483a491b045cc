"""A trace as a pure function of its inputs and tensors, from which checked graphs are built."""

import contextlib
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from ... import _torch
from .. import cache
from ..capture import dimensions
from ..capture.trace import Trace, TraceError
from ..check.check import Mismatch
from ..ir import sizes
from ..ir.custom_gradient import nonlinear_gradient
from ..ir.graph import Json, Value, flops
from ..module import autocast, state
from . import checks
from .graphs import CallGraphs, build


@dataclass(eq=False)
class Computation:
    """Blocks that differ only in their weights have the same ``key``."""

    trace: Trace
    key: str
    header: Json
    trained: list[str]
    differentiable: list[bool]  # per output
    checkpoints: bool
    whole_batch: str  # the reason not to divide the batch

    def __post_init__(self) -> None:
        self.is_linear = nonlinear_gradient(self.trace.nodes) is None
        self.flops = sizes.total(map(flops, self.trace.nodes))

    def graphs(
        self,
        outputs: list[Value],
        seeded: Collection[Value],
        example: Sequence[Tensor],
        tensors: Mapping[str, Tensor],
    ) -> CallGraphs:
        """Needs only the trace, so it also works after the module has changed."""
        trace = self.trace
        numbers = {
            value: index for index, value in enumerate(v for node in trace.nodes for v in node.results)
        }
        key = cache.digest([self.key, [(numbers[value], value in seeded) for value in outputs]])
        if stored := cache.load(key):
            result = CallGraphs(trace, outputs, **stored)
        else:
            with converting(), state.quiet():
                result = self._checked_graphs(outputs, seeded, example, tensors, self.whole_batch)
            cache.store(key, {"manifest": result.manifest, "joins": result.joins})
        result.manifest["example"] = dimensions.example_sizes(
            example, [value.shape for value in trace.inputs]
        )
        return result

    def _checked_graphs(
        self,
        outputs: list[Value],
        seeded: Collection[Value],
        example: Sequence[Tensor],
        tensors: Mapping[str, Tensor],
        whole_batch: str,
    ) -> CallGraphs:
        try:
            result = build(self.trace, self.header, self.trained, outputs, seeded, whole_batch, tensors)
            checks.check_graphs(result, example, tensors, self.trained, seeded)
            return result
        except TraceError as error:
            raise error.rejection from error.__cause__
        except Mismatch as error:
            if result.manifest["whole_batch"]:
                raise error.rejection from error.__cause__
            reason = f"the model depends on other samples: when the batch is divided, {error}"
        return self._checked_graphs(outputs, seeded, example, tensors, reason)


@contextlib.contextmanager
def converting() -> Iterator[None]:
    """Suspends the caller's modes, and its hooks for saved tensors, which count what is saved."""
    with _torch.without_saved_tensors_hooks(), contextlib.ExitStack() as stack:
        stack.enter_context(torch.inference_mode(False))
        stack.enter_context(autocast.suspended())
        stack.enter_context(torch.autograd.set_detect_anomaly(False))
        yield
