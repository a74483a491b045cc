"""Traces a model with its loss as one call that returns a scalar."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

from torch import Tensor

from ... import _torch
from ..capture import capture
from ..capture.float32_regions import traced
from ..capture.integers import UnreadInteger, stand_ins_for
from ..capture.tracer import Traceable, Tracer
from ..ir.graph import ModuleCall, Value, dependents, leaves, map_leaves, needed
from ..ir.sizes import Shape
from ..ir.trace import Trace
from ..module import state
from ..module.batch import Loss, Signature
from ..module.guards import Guards
from ..rejection import is_installed_module, unsupported

_ADVICE = "keep state in a buffer, or pass it in the batch"


@dataclass(kw_only=True)
class StepTask(Traceable):
    """A model with its loss. ``purpose`` is ``train``, ``evaluate`` or ``predict``."""

    loss: Loss | None
    purpose: str
    signature: Signature
    from_device: bool = False  # its tensors are host copies of those on a GPU

    @property
    def training(self) -> bool:
        return self.purpose == "train"

    @property
    def names(self) -> list[str]:
        return self.signature.names

    @property
    def roots(self) -> dict[str, object]:
        return {"model": self.model, "loss": self.loss}

    def trace(self, shapes: Sequence[Shape], hints: Mapping[str, int]) -> Trace:
        return traced(
            lambda found: capture.capture(replace(self, regions=found), shapes, hints, Guards(), self._record)
        )

    def _record(self, tracer: Tracer) -> Trace:
        before = state.ModuleSnapshot(*self.modules)
        outputs, structure = self._run(tracer)
        updates = tracer.updates()
        if any(before.changes()) or before.grown():
            kept = [change.value for change in before.changes()]
            if before.grown() or any(isinstance(each, UnreadInteger) for each in _torch.tree_leaves(kept)):
                self.unread.clear()
            self._check_attributes(tracer, [*before.changes()])
        return tracer.result(outputs, structure, updates)

    def _run(self, tracer: Tracer) -> tuple[list[Value], object]:
        fakes = [tracer.recorder.given(value) for value in tracer.inputs]
        integers = stand_ins_for(self.signature.integers, self.unread)

        def forward() -> object:
            output = self.signature.call(self.model, fakes, integers)
            if self.purpose == "predict":
                return output
            tracer.enter((ModuleCall("loss", "", 0),))
            return self.signature.loss(output, self.loss, fakes, integers)

        done = capture.run(tracer, forward)
        for namespace, name, setting in done.settings:
            namespace[name] = setting
        if self.training:
            tracer.reject_lost_gradients(_torch.tree_leaves(done.output))
        parts, tree = _torch.tree_flatten(done.output)
        for part in parts:
            if not (part is None or isinstance(part, Tensor | bool | int | float | str)):
                reason = f"its output holds a {type(part).__name__}"
                raise unsupported("", reason, "return tensors in tuples, lists or dicts")
        values = [tracer.recorder.value(part) for part in parts if isinstance(part, Tensor)]
        return values, (tree, [... if isinstance(part, Tensor) else part for part in parts])

    def _check_attributes(self, first: Tracer, assigned: list[state.Change]) -> None:
        """Shows by a second pass that each assigned attribute is only a cache, as workers assign none."""
        recorder, between, second = first.recorder, state.ModuleSnapshot(*self.modules), first.again()
        own = set(self.model.modules())
        attributes = {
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
                path, name = attributes.get(id(tensor), ("", "an attribute"))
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


def _known_tensors(tracer: Tracer, value: object) -> list[Tensor]:
    return [
        leaf for leaf in _torch.tree_leaves(value) if isinstance(leaf, Tensor) and tracer.recorder.knows(leaf)
    ]


def _depends_on_leftovers(tracer: Tracer, value: object, buffers: set[int]) -> bool:
    """Returns whether it was computed, without the batch, from what an earlier pass had stored: a counter."""
    nodes = tracer.recorder.nodes
    earlier = [each for each, tensor in tracer.leftovers.items() if id(tensor) not in buffers]
    counted = dependents(nodes, earlier) - dependents(nodes, tracer.inputs) - set(earlier)
    return any(tracer.recorder.value(tensor) in counted for tensor in _known_tensors(tracer, value))


def _steps_on_batch(tracer: Tracer) -> list[tuple[str, object]]:
    """Returns the operators that depend on the batch, with their arguments other than tensors."""
    of_batch = dependents(tracer.recorder.nodes, tracer.inputs)
    return [
        (node.name, map_leaves(node.args, lambda leaf: isinstance(leaf, bool | int | float) and repr(leaf)))
        for node in tracer.recorder.nodes
        if not of_batch.isdisjoint(node.results)
    ]
