"""Traces one call of a module's ``forward`` on fake tensors.

Tensors that the module keeps in plain attributes, such as a recurrent state, are further inputs. What it
assigns to attributes is a further result.
"""

import contextlib
import inspect
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.nn import TransformerEncoder

from ..capture import capture, library_scans
from ..capture.changes import Setting
from ..capture.fake_results import SYMBOLIC
from ..capture.integers import stand_ins_for
from ..capture.recorder import Recorder
from ..capture.tracer import Traceable, Tracer
from ..capture.watcher import Watcher
from ..ir import sizes
from ..ir.graph import Value, aten
from ..ir.sizes import Expr, Shape
from ..ir.trace import Trace
from ..module import autocast, threads
from ..module.guards import CONTAINERS, Guards
from ..rejection import unsupported
from . import arguments, objects, results
from .integer_arguments import IntegerArguments

_ARGUMENT = "an argument"

Attribute = tuple[str, str]
"""A submodule's path, and a name."""
Given = tuple[tuple[object, ...], dict[str, object], tuple[object, ...]]
"""The positional and keyword arguments of a call, and the values of its carried attributes."""


class Leaf(NamedTuple):
    """A part of a result. ``kind`` is ``output``, ``input``, ``argument`` or ``number`` with an index,
    ``tensor`` with a name, or ``object`` with the object.
    """

    kind: str
    key: Any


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
    carried: list[Attribute]  # of those given, the ones that were read
    decided: list[str]  # tensors whose values Python has read
    settings: list[Setting]
    violations: list[Value]  # outputs that count the elements for which an assertion fails
    checkpoints: bool
    chunk_sizes: set[int]
    use: objects.ObjectUse
    orders: dict[Value, list[int]]  # of the dimensions in memory, for outputs that are not contiguous
    casts: autocast.Settings
    rebound: set[str] = field(default_factory=set)  # buffers that are assigned, not written into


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
    orders: list[list[int]]  # of the tensors' dimensions in memory; for a block only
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
        for index, order in enumerate(self.orders):  # they decide the results' own
            if order:
                tensors[index] = tensors[index].permute(order).contiguous().movedim(sorted(order), order)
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
        trace.tensors |= {name: tracer.tensors[name] for name in structure.decided}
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
    """Computes the trace's outputs with the ``isolated`` module. ``roots`` are its object arguments."""
    structure: Structure = trace.structure
    reachable, things = objects.Reachable(roots), structure.use.match(roots) or []
    try:
        output = _forward(model, given, structure.casts)
    finally:
        changes = reachable.restore()
        for holder, name, _ in structure.settings:
            holder[name] = None
    assigned = [vars(model.get_submodule(path))[name] for path, name in structure.assigned]
    known = {id(leaf.key) for leaf in structure.leaves if leaf.kind == "object"} | {*map(id, things)}
    result = (output, assigned, structure.use.written(things, changes))
    _, parts = results.take_apart(result, lambda part: id(part) in known)
    leaves = [leaf for leaf in structure.leaves if leaf.kind in ("output", "input", "tensor")]
    found = zip(leaves, [part for part in parts if isinstance(part, Tensor)], strict=True)
    return {trace.outputs[leaf.key]: part for leaf, part in found if leaf.kind == "output"}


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


def _has_aliases(outputs: Iterable[Value]) -> bool:
    """Whether they share memory with each other, an argument or a weight. The caller may write into one."""
    bases = []
    for value in (value for value in outputs if value.dtype.is_floating_point):
        while value.node and value.node.op.is_view:
            value = value.node.args[0]
        bases.append(value)
    return len({base for base in bases if base.node}) < len(bases)


class _TracedCall:
    """Binds the arguments of one trace, and describes its results."""

    def __init__(self, task: CallTask, tracer: Tracer) -> None:
        self.task, self._tracer, self.recorder = task, tracer, tracer.recorder
        self._objects = objects.Reachable(task.objects)
        self._context = objects.Reachable(task.around.context if task.around else ())
        self._orders: dict[Value, list[int]] = {}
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
        outputs, leaves = self._leaves(parts, tensors, known)
        if task.around and _has_aliases(outputs):
            raise unsupported(
                "", "it returns a view of an argument, a weight or another result", "return a copy"
            )
        violations = [check.violations for check in tracer.recorder.checks.made]
        outputs |= dict.fromkeys(violations, False)
        flags = list(outputs.values())
        return list(outputs), Structure(
            template,
            leaves,
            assigned,
            flags,
            carried,
            list(tracer.decided),
            done.settings,
            violations,
            done.checkpoints,
            recorder.symbols.chunk_sizes,
            use,
            self._orders,
            task.casts,
        )

    def _example_size(self, size: int) -> int:
        return int(sizes.evaluate(self.recorder.symbols.expr(size), self._tracer.hints))

    def _leaves(
        self, parts: list[object], tensors: list[Tensor], known: dict[int, Leaf]
    ) -> tuple[dict[Value, bool], list[Leaf]]:
        """Returns the outputs, with whether each needs a gradient, and a ``Leaf`` for each part."""
        model = self.task.model
        known = known | {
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
                if order := arguments.memory_order(part, self._example_size):
                    self._orders[value] = order
                known[id(part)] = Leaf("output", list(outputs).index(value))
            elif isinstance(part, SYMBOLIC):
                known[id(part)] = Leaf("number", len(self.numbers))
                self.numbers.append(self.recorder.symbols.expr(part))
        return outputs, [known.get(id(part), Leaf("object", part)) for part in parts]
