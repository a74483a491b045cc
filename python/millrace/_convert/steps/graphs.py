"""Builds a step's manifest from its trace, and compares it with the module."""

from collections.abc import Iterator, Sequence
from dataclasses import replace

from .. import cache, driver
from ..ir import sizes
from ..ir.custom_gradient import nonlinear_gradient
from ..ir.model_format import LayerEntry, Manifest
from ..ir.trace import Trace
from ..passes import manifest, shares
from ..passes.backward import Differentiator
from ..passes.cuts import Layer
from ..passes.shares import MicrobatchProgram
from ..rejection import unsupported
from .checks import Checker, checker_for
from .task import StepTask


def checked_manifest(
    task: StepTask, trace: Trace, like: Manifest | None, split_from: float
) -> tuple[str, Manifest]:
    """Returns the trace's key in the cache, and its manifest. See ``convert_training`` for the arguments."""
    splits = any(size >= split_from for symbol, size in trace.hints.items() if symbol != "B")
    key = cache.key(task, trace, [task.purpose, manifest.state_names(task.model, trace.tensors)])
    builder = _StepBuilder(task, trace, splits, like["layers"] if like else [])
    entry = task.weights.checking(lambda: builder.build(key, like and [like["layers"], like["tensors"]]))
    return key, task.weights.with_formats(entry["manifest"])


class _StepBuilder(driver.GraphBuilder):
    def __init__(
        self, task: StepTask, trace: Trace, splits_sequence: bool, like: Sequence[LayerEntry]
    ) -> None:
        # A buffer that training changes belongs to one layer, as a weight does, also in evaluation.
        super().__init__(replace(trace, weights={*trace.weights, *task.trained}), splits_sequence, like)
        self._task, self._trace = task, trace

    def _divides(self) -> bool:
        return self._task.training

    def _program(self, why_undivided: str) -> MicrobatchProgram:
        if self._task.training:
            return shares.for_training(self._trace, why_undivided)
        if self._task.purpose == "evaluate":
            return shares.for_evaluation(self._trace)
        return shares.for_prediction(self._trace)

    def _write(self, program: MicrobatchProgram, layers: Sequence[Layer]) -> driver.CacheEntry:
        return {"manifest": _build(self._task, self._trace, program, layers, self._like)}

    def _check_new(
        self, entry: driver.CacheEntry, program: MicrobatchProgram, layers: Sequence[Layer]
    ) -> None:
        checker = checker_for(self._task, self._trace, entry["manifest"])
        checker.check(program, layers)
        self._add_guards(entry["manifest"], checker)

    def _check(self, entry: driver.CacheEntry) -> None:
        entry["manifest"]["guards"] = []  # branches that no trace has taken may differ now
        checker = checker_for(self._task, self._trace, entry["manifest"])
        checker.check_whole()
        self._add_guards(entry["manifest"], checker)

    def _add_guards(self, result: Manifest, checker: Checker) -> None:
        result["guards"] = manifest.guards(self._trace.guards, set(_needless_guards(self._trace, checker)))


def _build(
    task: StepTask,
    trace: Trace,
    program: MicrobatchProgram,
    layers: Sequence[Layer],
    like: Sequence[LayerEntry],
) -> Manifest:
    """Writes the manifest, without its guards."""
    if task.training:
        entries = _training_layers(task, trace, program, layers)
    else:
        entries = manifest.forward_layers(program, layers, like)
    return manifest.assemble(task, task.purpose, trace, program, entries)


def _training_layers(
    task: StepTask, trace: Trace, program: MicrobatchProgram, layers: Sequence[Layer]
) -> list[LayerEntry]:
    if node := nonlinear_gradient(trace.nodes):
        reason = f"the backward pass of {node.op} is not linear in the gradient, which Trainer scales"
        raise unsupported(node.path, reason, "train it with millrace.parallelize")
    entries = manifest.differentiate(
        trace, program, layers, task.trained, [True], Differentiator(trace.hints)
    )
    if not any(entry["parameters"] for entry in entries):
        reason = "the loss depends on no trainable parameter"
        raise unsupported("", reason, "check requires_grad and the optimizer's parameters")
    return entries


def _needless_guards(trace: Trace, checker: Checker) -> Iterator[sizes.Expr]:
    """Yields the branches that single out a size of 1, although both sides compute the same."""
    for symbol in trace.hints:
        special = trace.guards.keys() & {("ne", symbol, 1), ("lt", 1, symbol), ("le", 2, symbol)}
        if special and checker.agrees_at_one(symbol):
            yield from special
