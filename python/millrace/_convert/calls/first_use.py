"""Lets one conversion serve both the call that decides a setting and the calls after it.

Transformers' classifiers, for example, set ``config.problem_type`` from their first labels. That would
invalidate the first conversion at once, and with it the plan and the workers' programs.
"""

import contextlib
from collections.abc import Callable, Sequence
from dataclasses import replace

from ..._errors import Error
from .. import cache
from ..capture.budget import OverBudget
from ..capture.changes import Setting, applied_settings
from ..capture.namespaces import Computed
from ..capture.tracer import TraceError
from ..ir.graph import Node, Value
from ..ir.trace import Trace
from . import results
from .tracing import CallTask, Structure


def extend_to_later_calls(task: CallTask, first: Trace, trace_again: Callable[[], Trace]) -> None:
    """Makes the guards accept the settings that ``first`` decides, if the model then does the same."""
    settings: list[Setting] = first.structure.settings
    if not settings:
        return
    with applied_settings(settings), contextlib.suppress(TraceError, Error, OverBudget):
        later = trace_again()
        if not later.structure.settings and _are_equal(task, first, later):
            first.structure.serves_later_calls = True
            first.watched.include(later.watched)
            for namespace, name, _ in settings:
                first.watched.discard(namespace, name)
            names = ", ".join(name for _, name, _ in settings)
            first.watched.add(f"the setting {names}", Computed(lambda *_: _were_traced(settings)), names)
    task.watched = first.watched


def _were_traced(settings: Sequence[Setting]) -> bool:
    """Whether all settings are still undecided, or all are as the first call decides them."""
    pairs = [(namespace.get(name, ...), value) for namespace, name, value in settings]
    return all(now is None for now, _ in pairs) or all(
        type(now) is type(value) and now == value for now, value in pairs
    )


def _are_equal(task: CallTask, one: Trace, other: Trace) -> bool:
    """Calls read a constant from the tensor itself, which may change, so equal values are not enough."""
    constants = [name for name in one.tensors if name.startswith("constant.")]
    return (
        cache.key(task, one, None) == cache.key(task, other, None)
        and _description_of(one) == _description_of(other)
        and all(one.tensors[name] is other.tensors[name] for name in constants)
    )


def _description_of(trace: Trace) -> object:
    """Returns what a trace holds beside its graph. Its values are numbered, and other objects identified."""
    structure: Structure = trace.structure
    own = [*trace.inputs, *trace.sources.values(), *trace.nodes]
    own += [value for node in trace.nodes for value in node.results]
    numbers = {id(each): index for index, each in enumerate(own)}
    objects = {id(leaf.key) for leaf in structure.leaves if leaf.kind == "object"}
    template, parts = results.take_apart(
        (replace(structure, settings=[]), trace.differentiated, trace.numbers, trace.draws),
        lambda part: isinstance(part, Node | Value) or id(part) in objects,
    )
    return template, [(numbers.get(id(part)), id(part) not in numbers and id(part)) for part in parts]
