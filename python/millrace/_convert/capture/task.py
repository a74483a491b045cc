"""A model with its loss, as ``Trainer`` and ``convert`` run it: one call that returns a scalar."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from torch import Tensor

from ... import _torch
from ..ir.graph import Call, Value, dependents, leaves, map_leaves, needed
from ..ir.sizes import Expr
from ..module import state
from ..module.batch import Loss, Signature
from ..rejection import is_installed_module, unsupported
from . import capture
from .guards import Guards
from .trace import Trace, Traceable, Tracer

_ADVICE = "keep state in a buffer, or pass it in the batch"


@dataclass(kw_only=True)
class Task(Traceable):
    """A model with its loss. ``purpose`` is ``train``, ``evaluate`` or ``predict``."""

    loss: Loss | None
    purpose: str
    signature: Signature
    from_device: bool = False  # the model's code runs under ``host.on_host``

    @property
    def training(self) -> bool:
        return self.purpose == "train"

    @property
    def names(self) -> list[str]:
        return self.signature.names

    @property
    def roots(self) -> dict[str, Any]:
        return {"model": self.model, "loss": self.loss}

    def trace(self, shapes: Sequence[tuple[Expr, ...]], hints: Mapping[str, int]) -> Trace:
        return capture.capture(self, shapes, hints, Guards(), self._record)

    def _record(self, tracer: Tracer) -> Trace:
        before = state.Snapshot(*self.modules)
        outputs, structure = self._run(tracer)
        updates = tracer.updates()
        if any(before.changes()) or before.grown():
            self._check_attributes(tracer, [*before.changes()])
        return tracer.result(outputs, structure, updates)

    def _run(self, tracer: Tracer) -> tuple[list[Value], Any]:
        fakes = [tracer.recorder.given(value) for value in tracer.inputs]

        def forward() -> Any:
            output = self.signature.call(self.model, fakes)
            if self.purpose == "predict":
                return output
            tracer.enter((Call("loss", "", 0),))
            return self.signature.loss(output, self.loss, fakes)

        done = capture.run(tracer, forward)
        for holder, name, setting in done.settings:
            holder[name] = setting
        if self.training:
            tracer.reject_lost_gradients([done.output])
        parts, tree = _torch.tree_flatten(done.output)
        for part in parts:
            if not (part is None or isinstance(part, Tensor | bool | int | float | str)):
                reason = f"its output holds a {type(part).__name__}"
                raise unsupported("", reason, "return tensors in tuples, lists or dicts")
        values = [tracer.recorder.value(part) for part in parts if isinstance(part, Tensor)]
        return values, (tree, [... if isinstance(part, Tensor) else part for part in parts])

    def _check_attributes(self, first: Tracer, assigned: list[state.Change]) -> None:
        """The workers assign no attribute, so each assigned one must be a cache. A second pass shows that."""
        recorder, between, second = first.recorder, state.Snapshot(*self.modules), first.again()
        own = set(self.model.modules())
        holders = {
            id(leaf): (path, name)
            for path, module in state.named_modules(*self.modules)
            for name, value in (*vars(module).items(), *_torch.buffers(module).items())
            for leaf in leaves(value)
        }
        buffers = {id(buffer) for buffer in self.model.buffers()}
        outputs, _ = self._run(second)
        for path, module, name, value in between.changes():
            error = unsupported(path, f"its attribute '{name}' changes with every forward pass", _ADVICE)
            if isinstance(value, int | float | str) and module in own:
                raise error
            if isinstance(value, int | float | str) or _depends_on_leftovers(second, value, buffers):
                first.effects.add(error)
        trained = (first.sources[name] for name in self.trained & set(first.sources))
        varying = dependents(recorder.nodes, [*first.inputs, recorder.key, *trained])
        read = {value for node in needed(second.recorder.nodes, outputs) for value in node.inputs}
        for value, tensor in second.leftovers.items():
            if value in read and id(tensor) not in buffers and recorder.value(tensor) in varying:
                path, name = holders.get(id(tensor), ("", "an attribute"))
                raise unsupported(
                    path, f"'{name}' carries a tensor from one forward pass to the next", _ADVICE
                )
        of_batch = dependents(recorder.nodes, first.inputs)
        for path, module, name, value in assigned:
            stored = (recorder.value(leaf) for leaf in _known_tensors(first, value))
            if not is_installed_module(module) and not of_batch.isdisjoint(stored):
                first.effects.add(unsupported(path, f"it stores a result in '{name}'", "return it instead"))
        if assigned and _steps_on_batch(first) != _steps_on_batch(second):
            reason = (
                f"its first forward pass sets '{assigned[0].name}', and later ones compute something else"
            )
            first.effects.add(unsupported(assigned[0].path, reason, "call the model once beforehand"))


def _known_tensors(tracer: Tracer, value: Any) -> list[Tensor]:
    return [
        leaf for leaf in _torch.tree_leaves(value) if isinstance(leaf, Tensor) and tracer.recorder.knows(leaf)
    ]


def _depends_on_leftovers(tracer: Tracer, value: Any, buffers: set[int]) -> bool:
    """Whether it was computed, without the batch, from what an earlier pass had stored: a counter."""
    nodes = tracer.recorder.nodes
    earlier = [each for each, tensor in tracer.leftovers.items() if id(tensor) not in buffers]
    counted = dependents(nodes, earlier) - dependents(nodes, tracer.inputs) - set(earlier)
    return any(tracer.recorder.value(tensor) in counted for tensor in _known_tensors(tracer, value))


def _steps_on_batch(tracer: Tracer) -> list[Any]:
    """The operators that depend on the batch, with their arguments other than tensors."""
    of_batch = dependents(tracer.recorder.nodes, tracer.inputs)
    return [
        (node.name, map_leaves(node.args, lambda leaf: isinstance(leaf, bool | int | float) and repr(leaf)))
        for node in tracer.recorder.nodes
        if not of_batch.isdisjoint(node.results)
    ]
