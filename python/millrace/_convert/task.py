"""Traces a model with its loss, as ``Trainer`` and ``convert`` run it."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from torch import Tensor
from torch.utils import _pytree as pytree

from . import state
from .batch import Loss, Signature
from .graph import Call, Value, dependents, leaves, needed
from .guards import Guards
from .rejection import unsupported
from .sizes import Expr
from .trace import Trace, Traceable, Tracer
from .watcher import Watcher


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

    def trace(self, shapes: Sequence[tuple[Expr, ...]], hints: Mapping[str, int]) -> Trace:
        tracer = Tracer(self, shapes, hints, state.named_tensors(self.model), Guards())
        with tracer.restoring() as before:
            outputs, structure = _run(self, tracer)
            updates = tracer.updates()
            if any(before.changes()) or before.grown():
                _reject_memory(self, tracer)
        return tracer.result(outputs, structure, updates)


def _run(task: Task, tracer: Tracer) -> tuple[list[Value], Any]:
    fakes = [tracer.recorder.given(value) for value in tracer.inputs]
    with tracer.recording(Watcher(tracer.watched, {"model": task.model, "loss": task.loss})):
        output = task.signature.call(task.model, fakes)
        if task.purpose != "predict":
            tracer.enter((Call("loss", "", 0),))
            output = task.signature.loss(output, task.loss, fakes)
    if task.training:
        tracer.reject_lost_gradients([output])
    parts, tree = pytree.tree_flatten(output)
    for part in parts:
        if not (part is None or isinstance(part, Tensor | bool | int | float | str)):
            reason = f"its output holds a {type(part).__name__}"
            raise unsupported("", reason, "return tensors in tuples, lists or dicts")
    values = [tracer.recorder.value(part) for part in parts if isinstance(part, Tensor)]
    return values, (tree, [... if isinstance(part, Tensor) else part for part in parts])


def _reject_memory(task: Task, first: Tracer) -> None:
    """The pass assigned attributes. A second pass tells caches from state that carries over."""
    recorder, inputs = first.recorder, first.inputs
    advice = "keep state in a buffer, or pass it in the batch"
    between = state.Snapshot(task.model)
    holders = {
        id(leaf): (path, name)
        for path, module in task.model.named_modules()
        for name, value in (*vars(module).items(), *module._buffers.items())
        for leaf in leaves(value)
    }
    buffers = {id(buffer) for buffer in task.model.buffers()}
    second = Tracer(
        task, [value.shape for value in inputs], first.hints, first.tensors, Guards(), recorder.symbols
    )
    outputs, _ = _run(task, second)
    for path, name, value in between.changes():
        if isinstance(value, int | float | str):
            raise unsupported(path, f"its attribute '{name}' changes with every forward pass", advice)
    changing = [*inputs, recorder.key, *(first.sources[name] for name in task.trained & set(first.sources))]
    varying = dependents(recorder.nodes, changing)
    read = {value for node in needed(second.recorder.nodes, outputs) for value in node.inputs}
    for value, tensor in second.leftovers.items():
        if value in read and id(tensor) not in buffers and recorder.value(tensor) in varying:
            path, name = holders.get(id(tensor), ("", "an attribute"))
            raise unsupported(path, f"'{name}' carries a tensor from one forward pass to the next", advice)
