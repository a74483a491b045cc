"""A trace as a pure function of its inputs and tensors, from which checked graphs are built."""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace

from torch import Tensor

from .. import driver
from ..ir import sizes
from ..ir.custom_gradient import nonlinear_gradient
from ..ir.graph import Value, flops
from ..ir.model_format import Header
from ..ir.trace import Trace
from ..module import state
from ..passes import shares
from ..passes.cuts import Layer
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
        results = (value for node in self.trace.nodes for value in node.results)
        numbers = {value: index for index, value in enumerate(results)}
        wanted = [(numbers[value], value in seeded) for value in outputs]
        builder = _CallBuilder(self, outputs, seeded, example, tensors, splits_sequence)
        with driver.rejecting(), driver.converting(), state.quiet():
            result = CallGraphs(self.trace, outputs, **builder.build(self.key, wanted))
        self.division = None
        result.manifest["example"] = self.trace.sizes_of(example)
        return result


class _CallBuilder(driver.GraphBuilder):
    """Builds the graphs for some outputs of a computation, and compares them with its trace."""

    differentiator = PassThrough

    def __init__(
        self,
        computation: Computation,
        outputs: list[Value],
        seeded: Collection[Value],
        example: Sequence[Tensor],
        tensors: Mapping[str, Tensor],
        splits_sequence: bool,
    ) -> None:
        super().__init__(replace(computation.trace, tensors=dict(tensors)), splits_sequence)
        self._computation, self._outputs, self._seeded = computation, outputs, seeded
        self._example, self._tensors = example, tensors
        self._division = computation.division or shares.OutputShares(computation.trace)

    def _name_of(self, path: str) -> str:
        return "the model"

    def _program(self, why_undivided: str) -> shares.MicrobatchProgram:
        return self._division.program(self._outputs, why_undivided or self._computation.why_undivided)

    def _write(self, program: shares.MicrobatchProgram, layers: Sequence[Layer]) -> driver.CacheEntry:
        own = self._computation
        built = build(own.trace, own.header, own.trained, self._outputs, self._seeded, program, layers)
        return {"manifest": built.manifest, "joins": built.joins, "may_reorder": built.may_reorder}

    def _check(self, entry: driver.CacheEntry) -> None:
        graphs = CallGraphs(self._computation.trace, self._outputs, **entry)
        checks.check_graphs(graphs, self._example, self._tensors, self._computation.trained, self._seeded)
