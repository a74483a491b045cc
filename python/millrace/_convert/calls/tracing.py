"""Traces one call of a module's ``forward`` on fake tensors.

Tensors that the module keeps in plain attributes, such as a recurrent state, are further inputs. What it
assigns to attributes is a further result.
"""

import contextlib
import inspect
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.nn import TransformerEncoder

from ..capture import capture, library_scans
from ..capture.changes import Setting, restoring_settings
from ..capture.checkpoints import CheckpointedUpdates
from ..capture.fake_results import SYMBOLIC
from ..capture.functional_graph import Slot
from ..capture.integers import stand_ins_for
from ..capture.recorder import Recorder
from ..capture.tracer import Traceable, Tracer
from ..capture.watcher import Watcher
from ..ir.graph import Value, aten
from ..ir.sizes import Expr, Shape
from ..ir.trace import Trace
from ..module import autocast, threads
from ..module.guards import CONTAINERS, Guards
from ..module.layouts import MemoryLayout, strides_for, with_strides, without_overlap
from ..rejection import unsupported
from . import arguments, objects, results
from .integer_arguments import IntegerArguments
from .views import Leaf, ResultFinder, ResultMemory

_ARGUMENT = "an argument"

Attribute = tuple[str, str]
"""A submodule's path, and a name."""
Given = tuple[tuple[object, ...], dict[str, object], tuple[object, ...]]
"""The positional and keyword arguments of a call, and the values of its carried attributes."""


class Surroundings(NamedTuple):
    """The values that a block's callers gave context variables, and whether they checkpoint it."""

    context: Sequence[object]
    checkpoints: bool


@dataclass
class Structure:
    """What a call does beside computing. ``template`` holds its result and the values that it assigns."""

    template: bytes
    leaves: list[Leaf]
    assigned: list[Attribute]
    differentiable: list[bool]  # per output
    memory: ResultMemory
    shared_buffers: dict[str, Leaf]  # assigned ones that share memory with a result or an earlier tensor
    carried: list[Attribute]  # of those given, the ones that were read
    decided: list[str]  # tensors whose values Python has read
    settings: list[Setting]
    violations: list[Value]  # outputs that count the elements for which an assertion fails
    checkpoints: bool
    recomputed: list[CheckpointedUpdates]
    chunk_sizes: set[int]
    use: objects.ObjectUse
    casts: autocast.Settings
    rebound: set[str] = field(default_factory=set)  # buffers that are assigned, not written into
    serves_later_calls: bool = False  # whether the trace also holds once its ``settings`` are made

    @property
    def states(self) -> list[list[Setting]]:
        """The settings to apply for each comparison with the module."""
        return [[], self.settings] if self.serves_later_calls else [[]]

    def substitute(self, names: Mapping[str, Expr]) -> None:
        self.memory.substitute(names)


@dataclass(kw_only=True)
class CallTask(Traceable):
    """One call to trace. ``form`` and ``tensors`` hold the arguments and the ``carried`` attributes.

    Each has its samples in the dimension that ``batch_dims`` gives, or has none.
    """

    is_called_by_python = True

    form: arguments.Form
    carried: list[Attribute]
    tensors: list[Tensor]
    objects: list[object]
    integers: IntegerArguments
    around: Surroundings | None
    batch_dims: Sequence[arguments.BatchDim | None]
    layouts: list[MemoryLayout]  # of the tensors
    records_gradients: bool
    fuses_scans: bool  # not for a GPU, where the library may have kernels
    casts: autocast.Settings = field(default_factory=autocast.of_script)
    watched: Guards = field(default_factory=Guards)  # by the latest trace, even if it failed

    @property
    def training(self) -> bool:
        return self.records_gradients

    @property
    def changes_buffers(self) -> bool:
        return True

    @property
    def names(self) -> list[str]:
        args, kwargs, carried = arguments.unflatten(
            self.form, self.tensors, self.objects, self.integers.values
        )
        parts = [*(("input", arg) for arg in args), *kwargs.items(), *(("attribute", c) for c in carried)]
        names, tensors = ["(samples)"], list[Tensor]()
        for name, part in parts:
            arguments.flatten(part, tensors, [])
            while len(names) <= len(tensors):
                names.append(f"{name}.{len(names)}" if name in names else name)
        return names + [f"(integer {index})" for index in self.integers.sizes]

    @property
    def batched(self) -> list[bool]:
        return [True, *(dim is not None for dim in self.batch_dims)]

    @property
    def main_input(self) -> Tensor:
        return self.example[1 if self.tensors else 0]

    def place(self, inputs: Sequence[Tensor], is_traced: bool = False) -> tuple[Given, list[Tensor]]:
        """Sets the carried attributes. Returns them with the arguments, and the tensors of both."""
        pairs = zip(inputs[1:], self.batch_dims, strict=True)
        tensors = [dim.from_graph(tensor) if dim else tensor for tensor, dim in pairs]
        for index, layout in enumerate(self.layouts):
            if layout:  # the copy adds no node to a trace; the samples of a check differ even if expanded
                strides = strides_for(tensors[index].shape, layout if is_traced else without_overlap(layout))
                tensors[index] = with_strides(tensors[index], strides)
        integers = self.integers.read_from(tensors)
        integers = stand_ins_for(integers, self.unread) if is_traced else integers
        given = arguments.unflatten(self.form, tensors, self.objects, integers)
        for (path, name), value in zip(self.carried, given[2], strict=True):
            vars(self.model.get_submodule(path))[name] = value
        return given, tensors

    def replacing_scans(self, is_traced: bool) -> contextlib.AbstractContextManager[None]:
        return library_scans.replaced(self.model, is_traced) if self.fuses_scans else contextlib.nullcontext()

    def tensors_of_model(self) -> dict[str, Tensor]:
        return dict((*self.model.named_parameters(), *self.model.named_buffers()))

    def trace(self, shapes: Sequence[Shape], hints: Mapping[str, int]) -> Trace:
        self.watched = Guards(versions=False)
        return capture.capture(self, shapes, hints, self.watched, self._record)

    def _record(self, tracer: Tracer) -> Trace:
        call = _TracedCall(self, tracer)
        outputs, structure = call.run()
        updates = {name: call.computed(value) for name, value in tracer.updates().items()}
        for name, buffer in self.model.named_buffers():
            if name in updates and buffer is not tracer.tensors[name]:
                structure.rebound.add(name)
            if name in structure.rebound and buffer.requires_grad:
                reason = f"the buffer '{name}' carries a gradient to the next call"
                raise unsupported("", reason, "detach its new value")
        if not outputs:
            raise unsupported("", "it computes no tensor", "parallelize the module that does")
        trace = tracer.result(outputs, structure, updates)
        trace.weights |= self.trained | dict(self.model.named_parameters()).keys()
        trace.tensors |= {name: tracer.tensors[name] for name in (*structure.decided, *call.shared)}
        trace.numbers = call.numbers
        pairs = zip(trace.inputs[1:], self.tensors, strict=True)
        trace.differentiated = [value for value, tensor in pairs if tensor.requires_grad and self.training]
        return trace


def _forward(model: torch.nn.Module, given: Given, casts: autocast.Settings) -> object:
    with autocast.applied(casts):
        return model.forward(*given[0], **given[1])


def run_eagerly(
    model: torch.nn.Module, given: Given, roots: Sequence[object], trace: Trace
) -> dict[Value, Tensor]:
    """Computes the results with the ``isolated`` module. ``roots`` are its object arguments."""
    return computed_values(trace, eager_results(model, given, roots, trace))


def computed_values(trace: Trace, found: Sequence[tuple[Leaf, Tensor]]) -> dict[Value, Tensor]:
    """Returns the results that are outputs of the trace, or views of those."""
    memory: ResultMemory = trace.structure.memory
    own = ((leaf, part) for leaf, part in found if memory.root_of(leaf).kind == "output")
    return {memory.value_of(leaf, trace.outputs): part for leaf, part in own}


def eager_results(
    model: torch.nn.Module, given: Given, roots: Sequence[object], trace: Trace
) -> list[tuple[Leaf, Tensor]]:
    """Runs the ``isolated`` module, and returns each tensor of its result with the trace's leaf for it."""
    structure: Structure = trace.structure
    reachable, things = objects.Reachable(roots), structure.use.match(roots) or []
    try:
        with restoring_settings(structure.settings):
            output = _forward(model, given, structure.casts)
    finally:
        changes = reachable.restore()
    assigned = [vars(model.get_submodule(path))[name] for path, name in structure.assigned]
    known = {id(leaf.key) for leaf in structure.leaves if leaf.kind == "object"} | {*map(id, things)}
    result = (output, assigned, structure.use.written(things, changes))
    _, parts = results.take_apart(result, lambda part: id(part) in known)
    leaves = [leaf for leaf in structure.leaves if leaf.kind in ("output", "view", "input", "tensor")]
    return list(zip(leaves, [part for part in parts if isinstance(part, Tensor)], strict=True))


@contextlib.contextmanager
def _rejecting_nested_tensors(recorder: Recorder) -> Iterator[None]:
    def encode(self: Any, *args: Any, original: Any = TransformerEncoder.forward, **kwargs: Any) -> Any:
        given = inspect.signature(original).bind(self, *args, **kwargs).arguments
        learns = torch.is_grad_enabled() and any(t.requires_grad for t in (given["src"], *self.parameters()))
        is_padded = given.get("src_key_padding_mask") is not None and given.get("mask") is None
        if is_padded and self.use_nested_tensor and not self.training and not learns:
            reason = "PyTorch evaluates it on nested tensors, which set padded positions to 0"
            raise recorder.reject(reason, "set enable_nested_tensor=False")
        return original(self, *args, **kwargs)

    with threads.replaced(TransformerEncoder, "forward", encode):
        yield


class _TracedCall:
    """Binds the arguments of one trace, and describes its results."""

    def __init__(self, task: CallTask, tracer: Tracer) -> None:
        self.task, self._tracer, self.recorder = task, tracer, tracer.recorder
        self._objects = objects.Reachable(task.objects)
        self._context = objects.Reachable(task.around.context if task.around else ())
        self.shared: list[str] = []  # the constants that results are views of
        self.numbers: list[Expr] = []

    def computed(self, value: Value) -> Value:
        return value if value.node else self.recorder.emit(aten.clone.default, value, value)

    def _own_constants(self) -> None:
        """Copies the tensors that the trace read in a block's object arguments, which each call renews."""
        tracer = self._tracer
        if any(id(tensor) in self._objects.tensors for tensor in tracer.written_constants()):
            capture.report_changes(tracer, [_ARGUMENT])
        for name, tensor in tracer.tensors.items():
            if name.startswith("constant.") and id(tensor) in self._context.tensors:
                raise unsupported("", "it reads a tensor in a context variable", "pass it as an argument")
            if name.startswith("constant.") and id(tensor) in self._objects.tensors:
                tracer.tensors[name] = tensor.clone()

    def run(self) -> tuple[list[Value], Structure]:
        task, tracer = self.task, self._tracer
        model, recorder, watched = task.model, self.recorder, tracer.watched
        fakes = [recorder.given(value) for value in tracer.inputs]
        for fake, tensor in zip(fakes[1:], task.tensors, strict=True):
            fake.requires_grad_(tensor.requires_grad)
        with recorder:
            given, tensors = task.place(fakes, is_traced=True)

        labels = [_ARGUMENT] * 2 + [f"model.{p}.{name}".replace("..", ".") for p, name in task.carried]

        def describe() -> list[object]:
            return [
                arguments.identities(part, lambda t: (recorder.value(t), t.requires_grad))
                for part in (*given[:2], *given[2])
            ]

        before = describe()
        of_objects = Watcher(watched, {_ARGUMENT: tuple(task.objects)}, tracer.effects.check_reachable)
        try:
            with _rejecting_nested_tensors(recorder), task.replacing_scans(is_traced=True):
                done = capture.run(
                    tracer, lambda: _forward(model, given, task.casts), bool(task.around), of_objects
                )
            after = describe()
        finally:
            changes = self._objects.restore()
            changed = ["a context variable's value" for _ in self._context.restore()]
            changed += of_objects.changes.undo_variables()
            reads = {id(each): watched.discard_all(vars(each)) for each in self._objects.objects()}
            modules = dict(model.named_modules())
            carried = [(p, name) for p, name in task.carried if watched.discard(vars(modules[p]), name)]
        changed += [label for label, old, new in zip(labels, before, after, strict=True) if old != new]
        capture.report_changes(tracer, changed)
        if recorder.sparse_gradient:
            raise recorder.sparse_gradient
        self._own_constants()
        paths = {module: path for path, module in modules.items()}
        assigned = [(paths[module], name) for module, name in done.assigned if name in vars(module)]
        use, things = objects.find_use(task.objects, reads, changes)
        known = {id(thing): Leaf("argument", index) for index, thing in enumerate(things)}
        result = (
            done.output,
            [vars(modules[path])[name] for path, name in assigned],
            use.written(things, changes),
        )
        copied = objects.Reachable(given[:2] if task.around else ())

        def existed(part: object) -> bool:
            if id(part) not in known and copied.is_mutable_part(part):
                raise unsupported("", "it returns or keeps a list or dict of its arguments", "copy that")
            return id(part) in known or (done.label_of(part) is not None and not isinstance(part, CONTAINERS))

        template, parts = results.take_apart(result, existed)
        tracer.reject_lost_gradients([part for part in parts if isinstance(part, Tensor)])
        finder = ResultFinder(recorder, self._existing(tensors, done.label_of))
        leaves, shared_buffers = self._leaves(parts, known, finder)
        outputs = {value: flag and task.training for value, flag in finder.outputs.items()}
        violations = [check.violations for check in tracer.recorder.checks.made]
        outputs |= dict.fromkeys(violations, False)
        flags = list(outputs.values())
        return list(outputs), Structure(
            template,
            leaves,
            assigned,
            flags,
            finder.memory,
            shared_buffers,
            carried,
            list(tracer.decided),
            done.settings,
            violations,
            done.checkpoints,
            done.recomputed.found([value for value, flag in outputs.items() if flag]),
            recorder.symbols.chunk_sizes,
            use,
            task.casts,
        )

    def _existing(
        self, tensors: list[Tensor], label_of: Callable[[object], str | None]
    ) -> Callable[[Slot], Leaf | None]:
        """Makes a function that finds the leaf of an argument, or of a tensor that the module can reach."""
        own = (item for item in self._tracer.tensors.items() if not item[0].startswith("constant."))
        known = {id(tensor): Leaf("tensor", name) for name, tensor in own}
        known |= {id(tensor): Leaf("input", index) for index, tensor in enumerate(tensors)}

        def existing(slot: Slot) -> Leaf | None:
            is_constant = slot.fake is not slot.tensor and slot.value.name.startswith("tensor.constant.")
            if is_constant and id(slot.tensor) not in self._objects.tensors and label_of(slot.tensor):
                self.shared.append(name := slot.value.name.removeprefix("tensor."))
                return Leaf("tensor", name)
            return known.get(id(slot.tensor))

        return existing

    def _leaves(
        self, parts: list[object], known: dict[int, Leaf], finder: ResultFinder
    ) -> tuple[list[Leaf], dict[str, Leaf]]:
        """Returns a ``Leaf`` for each part, and for the assigned buffers that share their memory."""
        before = self._tracer.tensors
        buffers = {name: new for name, new in self.task.model.named_buffers() if new is not before.get(name)}
        tensors = [part for part in parts if isinstance(part, Tensor) and id(part) not in known]
        known = known | finder.find(tensors, list(buffers.values()))
        for part in parts:
            if isinstance(part, Tensor) and known[id(part)].kind in ("output", "view"):
                if part.requires_grad and part.is_leaf == self.task.training:
                    raise unsupported("", "it turns on the gradient of a result", "do that outside the model")
            elif isinstance(part, SYMBOLIC) and id(part) not in known:
                known[id(part)] = Leaf("number", len(self.numbers))
                self.numbers.append(self.recorder.symbols.expr(part))
        shared = {name: known[id(new)] for name, new in buffers.items() if id(new) in known}
        return [known.get(id(part), Leaf("object", part)) for part in parts], shared
