"""Captures one call of a model, for ``parallelize``, ``Trainer`` and ``convert`` alike.

Each of them only binds its arguments and describes its results. Here the model's code runs: what it reads is
guarded, what it changes is found and undone, and no fake tensor stays behind.
"""

import contextlib
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

from torch.nn import Module

from ..ir.sizes import Shape
from ..ir.trace import Trace
from ..module import state
from ..module.guards import Guards
from ..rejection import clear_frames, unsupported
from . import budget
from .changes import Setting
from .checkpoints import CheckpointFinder
from .leftovers import Leftovers
from .tracer import Traceable, Tracer
from .watcher import Watcher

_RETURN_IT = "return the new value, or assign it to an attribute"


@dataclass
class ForwardPass:
    """The outcome of ``run``. ``assigned`` lists the attributes of the task's modules that it has set."""

    output: object
    assigned: list[tuple[Module, str]]
    settings: list[Setting]
    recomputed: CheckpointFinder
    checkpoints: bool
    label_of: Callable[[object], str | None]


def capture(
    task: Traceable,
    shapes: Sequence[Shape],
    hints: Mapping[str, int],
    watched: Guards,
    record: Callable[[Tracer], Trace],
) -> Trace:
    """Traces an ``isolated`` model. ``record`` must call ``run`` with the tracer, and build the trace."""
    tracers, handled = Tracer(task, shapes, hints, watched).passes, sys.exc_info()[1]
    try:
        with tracers[0].restoring():
            trace = record(tracers[0])
    except BaseException as failure:
        clear_frames(failure, handled)
        Leftovers(tracers).make_real(has_failed=True)
        raise
    if Leftovers(tracers).make_real():
        raise unsupported("", "it keeps a computed tensor outside the model", _RETURN_IT)
    return trace


def run(
    tracer: Tracer, forward: Callable[[], object], is_block: bool = False, of_arguments: Watcher | None = None
) -> ForwardPass:
    """Runs the model's code once. ``of_arguments`` watches objects whose changes the caller undoes."""
    task, effects = tracer.task, tracer.effects
    watcher = Watcher(tracer.watched, task.roots, effects.check_reachable, is_block, of_arguments)
    finder = CheckpointFinder(tracer)
    try:
        with (
            effects.watching(task.model),
            state.without_checkpoints(finder.around_function, finder.note_detached) as checkpoints,
            of_arguments or contextlib.nullcontext(),
            budget.enforced(tracer),
            tracer.recording(watcher),
        ):
            output = forward()
    finally:
        changed, settings = watcher.changes.undo()
    if watcher.tests_for_int:
        task.unread.clear()
    effects.raise_first()
    changed += filter(None, map(watcher.label_of, tracer.written_constants()))
    report_changes(tracer, changed)
    assigned = list(watcher.assigned.values())
    return ForwardPass(output, assigned, settings, finder, checkpoints.is_set(), watcher.label_of)


def report_changes(tracer: Tracer, labels: Sequence[str]) -> None:
    for label in labels:
        if "._forward_" not in label:
            tracer.effects.add(unsupported("", f"it changes {label} in place", _RETURN_IT))
