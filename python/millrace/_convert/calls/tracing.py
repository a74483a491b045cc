"""One call of a module's ``forward`` on fake tensors.

Tensors that the module keeps in plain attributes, such as a recurrent state, are further inputs. What it
assigns to attributes is a further result.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import torch
from torch import Tensor

from .. import state
from ..graph import Value, aten
from ..guards import CONTAINERS, Guards
from ..rejection import unsupported
from ..sizes import Expr
from ..trace import Trace, Traceable, Tracer
from ..watcher import Setting, Watcher
from . import arguments, effects, results

Attribute = tuple[str, str]
"""A submodule's path, and a name."""


class Leaf(NamedTuple):
    """Of a result. ``kind`` is ``output``, ``input`` or ``number`` with an index, ``tensor`` with a name,
    or ``object`` with the object."""

    kind: str
    key: Any


@dataclass
class Structure:
    """``template`` holds the returned object and the values of the ``assigned`` attributes."""

    template: bytes
    leaves: list[Leaf]
    assigned: list[Attribute]
    differentiable: list[bool]  # per output
    carried: list[Attribute]  # of those given, the ones that were read
    decided: list[str]  # tensors whose values Python has read
    settings: list[Setting]
    violations: list[Value]  # outputs that count the elements for which an assertion fails
    checkpoints: bool
    chunk_sizes: set[int]
    rebound: set[str] = field(default_factory=set)  # buffers that are assigned, not written into


@dataclass(kw_only=True)
class CallTask(Traceable):
    """``form`` describes the arguments and the ``carried`` attributes, and ``tensors`` are their tensors.

    Each has its samples in the dimension that ``batch_dims`` gives, or has none.
    """

    form: arguments.Form
    carried: list[Attribute]
    tensors: list[Tensor]
    batch_dims: Sequence[int | None]
    records_gradients: bool
    watched: Guards = field(default_factory=Guards)  # by the latest trace, even if it failed

    @property
    def training(self) -> bool:
        return self.records_gradients

    @property
    def changes_buffers(self) -> bool:
        return True

    @property
    def names(self) -> list[str]:
        args, kwargs, carried = arguments.unflatten(self.form, self.tensors)
        parts = [*(("input", arg) for arg in args), *kwargs.items(), *(("attribute", c) for c in carried)]
        names, tensors = ["(samples)"], list[Tensor]()
        for name, part in parts:
            arguments.flatten(part, tensors)
            while len(names) <= len(tensors):
                names.append(f"{name}.{len(names)}" if name in names else name)
        return names

    @property
    def batched(self) -> list[bool]:
        return [True, *(dim is not None for dim in self.batch_dims)]

    @property
    def main_input(self) -> Tensor:
        return self.example[1 if self.tensors else 0]

    def place(self, inputs: Sequence[Tensor]) -> tuple[Any, list[Tensor]]:
        """Sets the carried attributes. Returns them with the arguments, and the tensors of both."""
        pairs = zip(inputs[1:], self.batch_dims, strict=True)
        tensors = [tensor.movedim(0, dim).contiguous() if dim else tensor for tensor, dim in pairs]
        given = arguments.unflatten(self.form, tensors)
        for (path, name), value in zip(self.carried, given[2], strict=True):
            vars(self.model.get_submodule(path))[name] = value
        return given, tensors

    def trace(self, shapes: Sequence[tuple[Expr, ...]], hints: Mapping[str, int]) -> Trace:
        self.watched = Guards(versions=False)
        tensors = dict((*self.model.named_parameters(), *self.model.named_buffers()))
        tracer = _CallTracer(self, shapes, hints, tensors, self.watched)
        with tracer.restoring():
            outputs, structure = tracer.run(self)
            updates = {name: tracer.computed(value) for name, value in tracer.updates().items()}
            for name, buffer in self.model.named_buffers():
                if name in updates and buffer is not tensors[name]:
                    structure.rebound.add(name)
                if name in structure.rebound and buffer.requires_grad:
                    reason = f"the buffer '{name}' carries a gradient to the next call"
                    raise unsupported("", reason, "detach its new value")
        if not outputs:
            raise unsupported("", "it computes no tensor", "parallelize the module that does")
        trace = tracer.result(outputs, structure, updates)
        trace.weights |= self.trained | dict(self.model.named_parameters()).keys()
        trace.tensors |= {name: tracer.tensors[name] for name in structure.decided}
        trace.numbers = tracer.numbers
        del tracer.task  # the tracer is in a reference cycle, which must not keep a dropped model alive
        pairs = zip(trace.inputs[1:], self.tensors, strict=True)
        trace.differentiated = [value for value, tensor in pairs if tensor.requires_grad and self.training]
        return trace


def graph_inputs(tensors: Sequence[Tensor], batch_dims: Sequence[int | None]) -> list[Tensor]:
    """Views with the samples in dimension 0, after a tensor that only tells their number."""
    pairs = list(zip(tensors, batch_dims, strict=True))
    samples = next((tensor.shape[dim] for tensor, dim in pairs if dim is not None), 1)
    counter = torch.zeros(samples, dtype=torch.int64, device="cpu")
    return [counter, *(tensor.movedim(dim, 0) if dim else tensor for tensor, dim in pairs)]


class _CallTracer(Tracer):
    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self.numbers: list[Expr] = []
        self._violations: list[Value] = []

    def observe(self, func: Any, args: Any, kwargs: Any) -> None:
        """Keeps the checks of values that PyTorch makes only on real tensors."""
        super().observe(func, args, kwargs)
        effects.check_function(self.recorder, func, args, kwargs)
        with state.patched(self.recorder.symbols, "in_model_code", False):
            if func in (torch._is_all_true, Tensor._is_all_true):
                self._violations.append(self.recorder.value(args[0].logical_not().sum()))
            elif func is torch.nn.functional.one_hot and args:
                classes = kwargs.get("num_classes", args[-1])
                self._violations.append(self.recorder.value(((args[0] < 0) | (args[0] >= classes)).sum()))

    def constant(self, tensor: Tensor) -> tuple[str, Tensor]:
        """Each call reads the tensor itself, so equal ones stay apart."""
        if tensor.requires_grad and self.task.training:
            reason = "it reads a tensor that needs a gradient, and is neither an argument nor its own"
            raise self.recorder.reject(reason, "pass that tensor as an argument")
        return f"constant.{len(self.sources)}", tensor

    def computed(self, value: Value) -> Value:
        return value if value.node else self.recorder.emit(aten.clone.default, value, value)

    def run(self, task: CallTask) -> tuple[list[Value], Structure]:
        model, recorder = task.model, self.recorder
        fakes = [recorder.given(value) for value in self.inputs]
        for fake, tensor in zip(fakes[1:], task.tensors, strict=True):
            fake.requires_grad_(tensor.requires_grad)
        with recorder:
            given, tensors = task.place(fakes)

        labels = [
            "an argument",
            "an argument",
            *(f"model.{p}.{name}".replace("..", ".") for p, name in task.carried),
        ]

        def describe() -> list[Any]:
            return [
                arguments.identities(part, lambda t: (recorder.value(t), t.requires_grad))
                for part in (*given[:2], *given[2])
            ]

        before = describe()
        watcher = Watcher(self.watched, {"model": model}, effects.check_reachable)
        try:
            with (
                effects.forbidden(model, recorder),
                state.without_checkpoints() as checkpoints,
                self.recording(watcher),
            ):
                output = model.forward(*given[0], **given[1])
            after = describe()
        finally:
            changed, settings = watcher.undo_changes()
            modules = dict(model.named_modules())
            carried = [(p, name) for p, name in task.carried if self.watched.discard(vars(modules[p]), name)]
        changed += [label for label, old, new in zip(labels, before, after, strict=True) if old != new]
        assigned = self._assigned(watcher, changed)
        result = (output, [vars(modules[path])[name] for path, name in assigned])
        template, parts = results.take_apart(
            result, lambda part: watcher.label_of(part) is not None and not isinstance(part, CONTAINERS)
        )
        self.reject_lost_gradients([part for part in parts if isinstance(part, Tensor)])
        outputs, leaves = self._leaves(parts, tensors)
        outputs |= dict.fromkeys(self._violations, False)
        flags = list(outputs.values())
        return list(outputs), Structure(
            template,
            leaves,
            assigned,
            flags,
            carried,
            list(self.decided),
            settings,
            self._violations,
            checkpoints.is_set(),
            recorder.symbols.chunk_sizes,
        )

    def _assigned(self, watcher: Watcher, changed: list[str]) -> list[Attribute]:
        """Rejects every other side effect."""
        for name, tensor in self.tensors.items():
            if name.startswith("constant.") and self.recorder.value(tensor).node:
                changed += filter(None, [watcher.label_of(tensor)])
        for label in changed:
            if "._forward_" not in label:
                raise unsupported(
                    "", f"it changes {label} in place", "return the new value, or assign it to an attribute"
                )
        modules = {id(module): (path, module) for path, module in self.task.model.named_modules()}
        assigned = []
        for owner, name in watcher.assigned:
            if owner not in modules:
                raise unsupported("", f"it assigns '{name}' of another module", "make that a submodule")
            path, module = modules[owner]
            # A library that installs hooks on first use sets a flag. They are undone, so it must be too.
            if name in vars(module) and "hooks" not in name:
                assigned.append((path, name))
        return assigned

    def _leaves(self, parts: list[Any], tensors: list[Tensor]) -> tuple[dict[Value, bool], list[Leaf]]:
        """Also returns the outputs, and whether each needs a gradient."""
        model = self.task.model
        known = {
            id(t): Leaf("tensor", name) for name, t in (*model.named_parameters(), *model.named_buffers())
        }
        known |= {id(tensor): Leaf("input", index) for index, tensor in enumerate(tensors)}
        outputs: dict[Value, bool] = {}
        for part in parts:
            if id(part) in known:
                continue
            if isinstance(part, Tensor):
                if part.requires_grad and part.is_leaf == self.task.training:
                    raise unsupported("", "it turns on the gradient of a result", "do that outside the model")
                value = self.computed(self.recorder.value(part))
                outputs.setdefault(value, part.requires_grad and self.task.training)
                known[id(part)] = Leaf("output", list(outputs).index(value))
            elif isinstance(part, results.SYMBOLIC):
                known[id(part)] = Leaf("number", len(self.numbers))
                self.numbers.append(self.recorder.symbols.expr(part))
        return outputs, [known.get(id(part), Leaf("object", part)) for part in parts]
