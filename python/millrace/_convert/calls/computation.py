"""A trace as a pure function of its inputs and tensors, from which checked graphs are built."""

import contextlib
import functools
import gc
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace

import torch
from torch import Tensor

from ... import _torch
from .. import cache
from ..capture.tracer import TraceError
from ..check.check import Mismatch, divided_if_correct
from ..ir import sizes
from ..ir.custom_gradient import nonlinear_gradient
from ..ir.graph import Value, flops
from ..ir.model_format import Header
from ..ir.trace import Trace
from ..module import autocast, state
from ..passes import pipeline, shares
from ..passes.sequence import add_sequence_graphs
from . import checks
from .graphs import CallGraphs, PassThrough, build

_NEVER = 1 << 30


@dataclass(eq=False)
class Computation:
    """A trace that needs no module. Blocks that differ only in their weights have the same ``key``."""

    trace: Trace
    key: str
    header: Header
    trained: list[str]
    differentiable: list[bool]  # per output
    checkpoints: bool
    why_undivided: str  # empty unless the batch is known to be indivisible

    def __post_init__(self) -> None:
        self.is_linear = nonlinear_gradient(self.trace.nodes) is None
        self.flops = sizes.total(map(flops, self.trace.nodes))

    def graphs(
        self,
        outputs: list[Value],
        seeded: Collection[Value],
        example: Sequence[Tensor],
        tensors: Mapping[str, Tensor],
        splits_sequence: bool = False,
    ) -> CallGraphs:
        """Builds checked graphs for some outputs. This also works after the module has changed."""
        trace = self.trace
        numbers = {
            value: index for index, value in enumerate(v for node in trace.nodes for v in node.results)
        }
        key = cache.digest(
            [self.key, [(numbers[value], value in seeded) for value in outputs], splits_sequence]
        )

        def checked(program: shares.MicrobatchProgram) -> CallGraphs:
            with_tensors = replace(trace, tensors=dict(tensors))
            layers = pipeline.layers_of(with_tensors, program)
            built = build(trace, self.header, self.trained, outputs, seeded, program, layers)
            checks.check_graphs(built, example, tensors, self.trained, seeded)
            if splits_sequence:
                add_sequence_graphs(built.manifest, with_tensors, program, (), PassThrough)
            return built

        if stored := cache.load(key):
            result = CallGraphs(trace, outputs, **stored)
        else:
            divide = functools.partial(shares.for_outputs, trace, outputs)
            try:
                with converting(), state.quiet():
                    result = divided_if_correct(divide, checked, self.why_undivided, lambda _: "the model")
            except (TraceError, Mismatch) as error:
                raise error.rejection from error.__cause__
            cache.store(key, {"manifest": result.manifest, "joins": result.joins})
        result.manifest["example"] = trace.sizes_of(example)
        return result


@contextlib.contextmanager
def converting() -> Iterator[None]:
    """Suspends the caller's modes, and its hooks for saved tensors, which count what is saved."""
    with _torch.without_saved_tensors_hooks(), contextlib.ExitStack() as stack:
        # A full collection visits every object of PyTorch and the model's libraries.
        if (thresholds := gc.get_threshold())[2] != _NEVER:  # or another conversion will restore them
            stack.callback(gc.set_threshold, *thresholds)
            gc.set_threshold(*thresholds[:2], _NEVER)
        stack.enter_context(torch.inference_mode(False))
        stack.enter_context(autocast.suspended())
        stack.enter_context(torch.autograd.set_detect_anomaly(False))
        yield
