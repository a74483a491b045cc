"""Traces one forward pass of a model on fake tensors."""

import abc
import bisect
import builtins
import contextlib
import hashlib
import math
import traceback
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, ClassVar

import torch
from torch import Tensor
from torch.fx.experimental.symbolic_shapes import GuardOnDataDependentSymNode

from ... import _torch
from ..._errors import Error
from ..._quantized import QuantizedTensor, encoding_of
from ..analysis import exactness
from ..ir import half, sizes
from ..ir.graph import ModuleCall, Node, Size, Value, leaves, needed, replay
from ..ir.operators import is_traced_whole
from ..ir.sizes import Shape
from ..ir.trace import Trace
from ..module import stand_ins, state, threads
from ..module.guards import Guards
from ..rejection import source_line, unsupported
from ..weights.weights import Weights
from . import derivatives, extensions, functions
from .custom_functions import CustomFunctions
from .effects import Effects
from .fake_results import SYMBOLIC
from .float32_regions import Regions
from .recorder import Recorder
from .reuse import BlockReuse, CopiedResults
from .running import RunningCode
from .symbolic import KEEP_ALL_ELEMENTS, Symbols
from .watcher import Watcher


@dataclass(kw_only=True)
class Traceable(abc.ABC):
    """A model, and an example of its inputs. The first holds the samples in dimension 0."""

    # Python makes each call. It passes the tensors that the model reads, and looks at the results of checks.
    is_called_by_python: ClassVar[bool] = False

    model: torch.nn.Module
    example: list[Tensor]
    trained: set[str] = field(default_factory=set)
    weights: Weights = field(default_factory=Weights)
    earlier_shapes: Sequence[Sequence[int]] = ()  # of ``example``, in an earlier conversion of this structure
    unread: set[int] = field(default_factory=set)  # the integer arguments that no trace has used so far
    reuses_blocks: bool = True  # see `reuse`
    regions: Regions | None = None  # which finds where the model turns autocast off

    @property
    def roots(self) -> dict[str, object]:
        """The modules and functions whose code runs, by their names in messages."""
        return {"model": self.model}

    @property
    def modules(self) -> list[torch.nn.Module]:
        return [root for root in self.roots.values() if isinstance(root, torch.nn.Module)]

    @property
    @abc.abstractmethod
    def training(self) -> bool:
        """Returns whether gradients are wanted."""

    @property
    @abc.abstractmethod
    def names(self) -> list[str]: ...

    @property
    def changes_buffers(self) -> bool:
        return self.training

    @property
    def batched(self) -> list[bool]:
        return [tensor.shape[:1] == self.example[0].shape[:1] for tensor in self.example]

    @property
    def main_input(self) -> Tensor:
        return self.example[0]

    def tensors_of_model(self) -> dict[str, Tensor]:
        return state.named_tensors(self.model)

    @abc.abstractmethod
    def trace(self, shapes: Sequence[Shape], hints: Mapping[str, int]) -> Trace:
        """Traces on inputs of these shapes. The model must be ``state.isolated``."""


class TraceError(Exception):
    """The model raised an exception on fake tensors. ``rejection`` reports it, if nothing else helps.

    With ``reads_batch_size``, it has used the batch size as a plain number, as it would at fixed lengths too.
    """

    def __init__(self, rejection: Error, reads_batch_size: bool = False) -> None:
        super().__init__(rejection.message)
        self.rejection, self.reads_batch_size = rejection, reads_batch_size


class Tracer:
    """Records one pass."""

    def __init__(
        self,
        task: Traceable,
        shapes: Sequence[Shape],
        hints: Mapping[str, int],
        watched: Guards,
        first: "Tracer | None" = None,
    ) -> None:
        symbols = first.recorder.symbols if first else Symbols(hints)
        tensors = first.tensors if first else task.tensors_of_model()
        self.passes: list[Tracer] = first.passes if first else []
        self.passes.append(self)
        self.task, self.hints, self.watched = task, dict(hints), watched
        self.inputs = [
            Value(tensor.dtype, shape, name=f"input.{index}")
            for index, (tensor, shape) in enumerate(zip(task.example, shapes, strict=True))
        ]
        self._own = tensors
        self.tensors: dict[str, Tensor] = dict(tensors)
        self.sources: dict[str, Value] = {}
        self.leftovers: dict[Value, Tensor] = {}  # fake tensors that an earlier pass left in the model
        self.decided: dict[str, Error] = {}  # constants whose values Python has read
        self.recorder: Recorder = Recorder(
            symbols, keeps_detach=task.training, adopt=self.adopt, decide=self._decide
        )
        self.effects = Effects(self.recorder)
        self._constants: list[Tensor] = []
        self._decisions = 0
        self._custom = CustomFunctions(self.recorder)
        self._names = {id(tensor): name for name, tensor in tensors.items()}
        self._entries: list[tuple[int, str]] = [(-1, "")]  # autograd's node count at each change of scope

    def again(self) -> "Tracer":
        """Makes the tracer for a further pass, which sees what this one has left in the model."""
        return Tracer(self.task, [value.shape for value in self.inputs], self.hints, Guards(), self)

    @contextlib.contextmanager
    def restoring(self) -> Iterator[None]:
        before = state.ModuleSnapshot(*self.task.modules)
        with contextlib.ExitStack() as stack:
            stack.callback(before.restore)
            stack.callback(_forget_history, [t for t in self._own.values() if not t.requires_grad])
            stack.enter_context(state.patched(builtins, "len", functions.symbolic_len))
            stack.enter_context(state.patched(math, "sqrt", functions.symbolic_sqrt))
            for kind in SYMBOLIC:
                stack.enter_context(state.patched(kind, "__repr__", functions.symbolic_text(kind)))
            yield

    @contextlib.contextmanager
    def recording(self, watcher: Watcher) -> Iterator[None]:
        """Records the model's code that runs inside, and turns its exceptions into rejections."""
        recorder, generators = self.recorder, state.GeneratorStates(self.task.model)

        def observe(func: object, args: Sequence[object], kwargs: Mapping[str, object]) -> None:
            for function in extensions.gradient_formula(getattr(func, "default", func)):
                watcher.add(str(func), function)
            if func is Tensor.register_hook and self.task.training:
                raise recorder.reject("it registers a tensor hook, which would not run", "remove the hook")
            self.effects.check_function(func, args, kwargs)

        calls, regions = functions.Functions(recorder, observe), self.task.regions
        paths = {id(module): path for path, module in self.task.model.named_modules() if path}

        def count_events() -> int:
            found = len(recorder.checks.made) + len(self.effects.found) + len(calls.failures)
            return found + recorder.symbols.count + watcher.assignments + self._decisions

        reuse = BlockReuse(recorder, watcher, paths, count_events)
        try:
            with (
                self._scopes(paths),
                reuse.intercepting() if self.task.reuses_blocks and not regions else contextlib.nullcontext(),
                watcher,
                RunningCode(watcher, self.watched, self.effects).observed(),
                recorder,
                calls,
                state.patched(recorder.symbols, "in_model_code", True),
                self._custom.recording(),
                regions.recording(recorder.nodes) if regions else contextlib.nullcontext(),
            ):
                yield
            if calls.failures:  # the model has caught it, and has gone another way than with real tensors
                raise calls.failures[0]
        except Error:
            raise
        except Exception as error:
            line = source_line(reversed(list(traceback.walk_tb(error.__traceback__))))
            if isinstance(error, GuardOnDataDependentSymNode):
                reason = "it branches on or loops over a size that depends on the data"
                raise unsupported(recorder.path, reason, KEEP_ALL_ELEMENTS, line) from error
            reason = f"tracing it raised {type(error).__name__}: {str(error).strip().partition(chr(10))[0]}"
            advice = "write this step with PyTorch's tensor operators"
            raise TraceError(unsupported(recorder.path, reason, advice, line)) from error
        finally:
            used = generators.rewind()
            calls.failures.clear()
        for node in {node.op: node for node in recorder.nodes if node.is_extension}.values():
            extensions.reject_state(node, self.hints)
        for path, name in used:
            reason = f"it draws from {name}, and the draws would be repeated in every step"
            raise unsupported(path, reason, "use torch.rand or torch.randn")

    def enter(self, scope: tuple[ModuleCall, ...]) -> None:
        self.recorder.scope = scope
        self._entries.append((_torch.next_sequence_number(), self.recorder.path))

    @contextlib.contextmanager
    def _scopes(self, paths: Mapping[int, str]) -> Iterator[None]:
        def before(module: torch.nn.Module) -> None:
            if id(module) in paths:
                self.recorder.module_calls += 1
                call = ModuleCall(paths[id(module)], type(module).__name__, self.recorder.module_calls)
                self.enter((*self.recorder.scope, call))

        def after(module: torch.nn.Module) -> None:
            if id(module) in paths:
                self.enter(self.recorder.scope[:-1])

        with threads.around_modules(before, after):
            yield

    def adopt(self, tensor: Tensor) -> Value:
        value = Value(tensor.dtype, tuple(map(self.recorder.symbols.expr, tensor.shape)))
        if isinstance(tensor, _torch.FakeTensor):
            self.leftovers[value] = tensor
            return value
        name = self._names.get(id(tensor))
        if name is None:
            if tensor.is_meta:
                reason = "it reads a tensor on the meta device that is no parameter or buffer of the model"
                raise self.recorder.reject(reason, 'create that tensor with device="cpu"')
            name, tensor = self._constant(tensor)
            self.tensors[name] = tensor
        value.name, value.encoding = f"tensor.{name}", encoding_of(tensor)
        if isinstance(tensor, QuantizedTensor) and value.encoding is None:
            raise self.recorder.reject("it keeps a view of a quantized weight", "take that view in forward")
        return self.sources.setdefault(name, value)

    def written_constants(self) -> list[Tensor]:
        """Returns the tensors outside the model's state into which the pass has written."""
        return [tensor for tensor in self._constants if self.recorder.value(tensor).node]

    def _constant(self, tensor: Tensor) -> tuple[str, Tensor]:
        """Names a tensor that is not the model's. Also returns what the trace keeps of it."""
        self._constants.append(tensor)
        if self.task.is_called_by_python:  # each call reads the tensor itself, so equal ones stay apart
            if tensor.requires_grad and self.task.training:
                reason = "it reads a tensor that needs a gradient, and is neither an argument nor its own"
                raise self.recorder.reject(reason, "pass that tensor as an argument")
            return f"constant.{len(self.sources)}", tensor
        with _torch.disable_current_modes():
            tensor = tensor.detach()
            content = tensor.contiguous().reshape(-1).view(torch.uint8).numpy().tobytes()
        digest = hashlib.sha256(f"{tensor.dtype}{tuple(tensor.shape)}".encode() + content)
        return f"constant.{digest.hexdigest()[:16]}", tensor

    def _decide(self, value: Value) -> Tensor | None:
        """Computes a tensor's contents if they are the same in every step."""
        self._decisions += 1
        node = value.node
        if node and self.task.is_called_by_python and not value.shape and _tests_finiteness(node):
            return self._assume_finite(node)
        if node and node.name == "lt" and isinstance(node.args[1], int | float) and node.args[1] <= 0:
            drawn = needed(self.recorder.nodes, [node.args[0]])
            if {step.name for step in drawn} - {"detach", "_to_copy"} == {"uniform"}:
                return torch.tensor(False)  # LayerDrop with probability 0
        nodes = needed(self.recorder.nodes, [value])
        arguments = [value, *leaves([step.args for step in nodes])]
        read = {leaf.name for leaf in arguments if isinstance(leaf, Value) and leaf.node is None}
        names = [name for name, source in self.sources.items() if source.name in read]
        varies = any(isinstance(leaf, Size) for leaf in arguments) or not self.task.trained.isdisjoint(names)
        if varies or any(step.is_extension for step in nodes) or len(names) < len(read):
            return None
        advice = "keep the computation in tensors, for example with torch.where"
        for name in names:
            self.decided[name] = self.recorder.reject(
                f"Python reads '{name}', which training changes", advice
            )
        values = {self.sources[name]: stand_ins.load(self.tensors[name]) for name in names}
        replay(nodes, values, lambda size: size)  # they have no symbolic size
        return values[value]

    def _assume_finite(self, test: Node) -> Tensor:
        """Assumes that a test for NaN or infinity finds none. A call in which it does runs in Python."""
        checks = self.recorder.checks
        (checks.require if test.name == "all" else checks.forbid)(test.args[0], "a value is not finite")
        return torch.tensor(test.name == "all")

    def reject_lost_gradients(self, outputs: Sequence[Tensor]) -> None:
        """Raises for custom functions that were not traced, such as one that the forward pass defines."""
        pending: list[Any] = [output.grad_fn for output in outputs]
        seen = {parameter.grad_fn for parameter in self.task.model.parameters()}
        while pending:
            node = pending.pop()
            if node is None or node in seen:
                continue
            seen.add(node)
            pending += [following for following, _ in node.next_functions]
            function = getattr(node, _torch.FUNCTION_CLASS, None)
            if function is None or function is CopiedResults:
                continue
            if not is_traced_whole(function) and not self._custom.has_traced(node):
                place = bisect.bisect_right(self._entries, _torch.sequence_number(node)(), key=lambda e: e[0])
                reason = (
                    f"the backward pass of the custom autograd.Function {function.__name__} would be lost"
                )
                advice = "define that class outside the forward pass"
                raise unsupported(self._entries[place - 1][1], reason, advice)

    def updates(self) -> dict[str, Value]:
        """Returns the new values of the buffers that the pass wrote into or assigned to."""
        recorder, task, tensors = self.recorder, self.task, self._own
        current = tensors | dict(task.model.named_buffers())
        updates = {}
        for name, original in tensors.items():
            if current[name] is original and not recorder.knows(original):
                continue
            old, new = self.adopt(original), recorder.value(current[name])
            if new is old:
                continue
            path, _, leaf = name.rpartition(".")
            if name in self.decided:
                raise self.decided[name]
            if isinstance(original, torch.nn.Parameter):
                raise unsupported(
                    path, f"it overwrites the parameter '{leaf}'", "compute a new tensor instead"
                )
            if (new.dtype, new.shape) != (old.dtype, old.shape):
                raise unsupported(
                    path, f"it changes the shape or dtype of '{leaf}'", "keep those of a buffer fixed"
                )
            if not task.changes_buffers:
                raise unsupported(
                    path, f"it changes '{leaf}' in evaluation mode", "update it only in training"
                )
            updates[name] = new
        for path, module in task.model.named_modules():
            for name, value in vars(module).items():
                if type(value) is Tensor and recorder.knows(value) and recorder.value(value).node:
                    reason = f"it writes into '{name}', which is not a buffer"
                    raise unsupported(path, reason, "register it with register_buffer")
        return updates

    def _with_checks(self, outputs: list[Value]) -> list[Value]:
        """Makes the graph raise if a check of values fails. The model cannot catch that error."""
        for check in self.recorder.checks.made:
            if not check.is_error:
                reason = f"only PyTorch gives its own gradient if {check.message}"
                self.effects.add(unsupported("", reason, "use sort or kthvalue"))
            elif check.is_handled:
                reason = f"it catches the error if {check.message}"
                self.effects.add(unsupported("", reason, "choose with torch.where instead"))
        return [*self.recorder.checks.attach(outputs[:1]), *outputs[1:]]

    def result(self, outputs: list[Value], structure: object, updates: dict[str, Value]) -> Trace:
        tensors, symbols = self._own, self.recorder.symbols
        weights = {name for name, tensor in tensors.items() if isinstance(tensor, torch.nn.Parameter)}
        if not self.task.is_called_by_python:
            outputs = self._with_checks(outputs)
        nodes = needed(self.recorder.nodes, [*outputs, *updates.values()])
        read = {*outputs, *updates.values(), *(value for node in nodes for value in node.inputs)}
        if not read.isdisjoint(self.leftovers):
            raise unsupported(
                "", "it reads a tensor that an earlier trace left behind", "clear the model's cache"
            )
        for value in outputs:
            if value.node and sizes.depends_on_data(value.shape):
                reason = "the size of a result of the model depends on the data"
                raise unsupported(value.node.path, reason, KEEP_ALL_ELEMENTS)
        sources = {name: value for name, value in self.sources.items() if value in read or name in updates}
        if self.task.training:
            derivatives.inspect_backward(self.recorder, nodes, outputs)
        exactness.mark_exact(nodes, [sources[name] for name in weights & sources.keys()])
        if half.coarsest(node.results[0].dtype for node in nodes if node.results):
            nodes = needed(half.with_float32_means(nodes), [*outputs, *updates.values()])
        return Trace(
            nodes=nodes,
            inputs=self.inputs,
            key=self.recorder.key,
            outputs=outputs,
            structure=structure,
            tensors=tensors | {name: self.tensors[name] for name in sources},
            sources=sources,
            weights=weights,
            updates=updates,
            draws=self.recorder.draws,
            sparse_gradient=self.recorder.sparse_gradient,
            hints=self.hints,
            guards=dict.fromkeys(symbols.conditions(), "") | symbols.branches,
            fixed=symbols.fixed,
            fixed_by_operator=symbols.fixed_by_operator,
            watched=self.watched,
        )


def _tests_finiteness(node: Node) -> bool:
    """Matches ``isnan(x).any()``, ``isinf(x).any()`` and ``isfinite(x).all()``, a product of two tests."""
    test = node.args[0].node if node.name in ("any", "all") else None
    if test is None or node.name == "any":
        return test is not None and test.name in ("isnan", "isinf")
    factors = [value.node for value in test.inputs if value.node]
    return test.name == "mul" and any(each.name == "ne" and each.args[1] == math.inf for each in factors)


def _forget_history(buffers: Sequence[Tensor]) -> None:
    """Detaches the real buffers on which autograd has noted a traced write."""
    for buffer in buffers:
        if buffer.grad_fn is not None:
            buffer.detach_()
