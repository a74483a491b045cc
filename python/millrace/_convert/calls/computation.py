"""A trace as a pure function of its inputs and tensors, from which checked graphs are built."""

import functools
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from torch import Tensor

from .. import cache, driver
from ..ir import sizes
from ..ir.custom_gradient import nonlinear_gradient
from ..ir.graph import Value, flops
from ..ir.model_format import Header
from ..ir.trace import Trace
from ..module import state
from ..passes import pipeline, shares
from ..passes.rows.known import bias_tables
from ..passes.sequence import add_sequence_graphs
from . import checks
from .graphs import CallGraphs, PassThrough, build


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
    division: shares.OutputShares | None = None  # kept for the first graphs, if the conversion has made one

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
        with_tensors = replace(trace, tensors=dict(tensors))
        wanted = [(numbers[value], value in seeded) for value in outputs]
        name = cache.entry_of(self.key, [wanted, splits_sequence, bias_tables(with_tensors)])

        def checked(program: shares.MicrobatchProgram) -> dict[str, object]:
            layers = pipeline.layers_of(with_tensors, program)
            built = build(trace, self.header, self.trained, outputs, seeded, program, layers)
            checks.check_graphs(built, example, tensors, self.trained, seeded)
            if splits_sequence:
                add_sequence_graphs(built.manifest, with_tensors, program, (), PassThrough)
            return {"manifest": built.manifest, "joins": built.joins, "may_reorder": built.may_reorder}

        def divided() -> dict[str, object]:
            divide = functools.partial((self.division or shares.OutputShares(trace)).program, outputs)
            return driver.divided_if_correct(divide, checked, self.why_undivided, lambda _: "the model")

        def check(entry: dict[str, Any]) -> None:
            checks.check_graphs(CallGraphs(trace, outputs, **entry), example, tensors, self.trained, seeded)

        with driver.rejecting(), driver.converting(), state.quiet():
            result = CallGraphs(trace, outputs, **driver.cached(name, divided, check))
        self.division = None
        result.manifest["example"] = trace.sizes_of(example)
        return result
