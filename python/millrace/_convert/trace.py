"""One forward pass of a model on fake tensors, as a graph."""

import abc
import bisect
import builtins
import contextlib
import functools
import hashlib
import itertools
import math
import traceback
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor
from torch._subclasses.fake_tensor import FakeTensor
from torch.fx.experimental.symbolic_shapes import GuardOnDataDependentSymNode
from torch.utils._python_dispatch import _disable_current_modes

from .._errors import Error
from . import extensions, functions, half, sizes, state, threads
from .custom_functions import CustomFunctions
from .graph import Call, Node, Size, Value, leaves, needed, replay
from .guards import Guards
from .recorder import Recorder
from .rejection import source_line, unsupported
from .sizes import Expr
from .symbolic import KEEP_ALL_ELEMENTS, Symbols
from .watcher import Watcher
from .weights import Weights


@dataclass(kw_only=True)
class Traceable(abc.ABC):
    """A model, and an example of its inputs. The first holds the samples in dimension 0."""

    model: torch.nn.Module
    example: list[Tensor]
    trained: set[str] = field(default_factory=set)
    weights: Weights = field(default_factory=Weights)
    earlier_shapes: Sequence[Sequence[int]] = ()  # of ``example``, in an earlier conversion of this structure

    @property
    @abc.abstractmethod
    def training(self) -> bool:
        """Whether gradients are wanted."""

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

    @abc.abstractmethod
    def trace(self, shapes: Sequence[tuple[Expr, ...]], hints: Mapping[str, int]) -> "Trace":
        """Traces on inputs of these shapes. The model must be ``state.isolated``."""


@dataclass
class Trace:
    """``tensors`` holds what the graph may read, and ``sources`` the values that it does read.

    ``updates`` has the new value of each changed buffer, ``draws`` the node of each random site, and
    ``guards`` the conditions on sizes, with the source line of those that are Python branches.
    ``fixed`` has the symbols that were read as plain numbers, by the model or by an operator.
    ``watched`` is what the model read beside tensors, ``differentiated`` the inputs that need a gradient,
    and ``numbers`` the sizes that ``structure`` refers to.
    """

    nodes: list[Node]
    inputs: list[Value]
    key: Value
    outputs: list[Value]
    structure: Any
    tensors: dict[str, Tensor]
    sources: dict[str, Value]
    weights: set[str]
    updates: dict[str, Value]
    draws: list[Node]
    hints: dict[str, int]
    guards: dict[Expr, str]
    fixed: dict[str, str]
    fixed_by_operator: bool
    watched: Guards
    differentiated: list[Value] = field(default_factory=list)
    numbers: list[Expr] = field(default_factory=list)


class TraceError(Exception):
    """The model raised an exception on fake tensors. ``rejection`` reports it, if nothing else helps."""

    def __init__(self, rejection: Error) -> None:
        super().__init__(rejection.message)
        self.rejection = rejection


class Tracer:
    def __init__(
        self,
        task: Traceable,
        shapes: Sequence[tuple[Expr, ...]],
        hints: Mapping[str, int],
        tensors: dict[str, Tensor],
        watched: Guards,
        symbols: Symbols | None = None,
    ) -> None:
        symbols = symbols or Symbols(hints)
        self.task, self.hints, self.watched = task, dict(hints), watched
        self.inputs = [
            Value(tensor.dtype, shape, name=f"input.{index}")
            for index, (tensor, shape) in enumerate(zip(task.example, shapes, strict=True))
        ]
        self._own = tensors
        self.tensors = dict(tensors)
        self.sources: dict[str, Value] = {}
        self.leftovers: dict[Value, Tensor] = {}  # fake tensors that an earlier pass left in the model
        self.decided: dict[str, Error] = {}  # constants whose values Python has read
        self.recorder = Recorder(symbols, keeps_detach=task.training, adopt=self.adopt, decide=self._decide)
        self._custom = CustomFunctions(self.recorder)
        self._names = {id(tensor): name for name, tensor in tensors.items()}
        self._entries: list[tuple[int, str]] = [(-1, "")]  # autograd's node count at each change of scope

    @contextlib.contextmanager
    def restoring(self) -> Iterator[state.Snapshot]:
        model = self.task.model
        before = state.Snapshot(model)
        with contextlib.ExitStack() as stack:
            stack.callback(before.restore)
            stack.callback(_forget_history, [t for t in self._own.values() if not t.requires_grad])
            stack.enter_context(state.patched(builtins, "len", functions.symbolic_len))
            stack.enter_context(state.patched(math, "sqrt", functions.symbolic_sqrt))
            yield before

    @contextlib.contextmanager
    def recording(self, watcher: Watcher) -> Iterator[None]:
        """The model's code runs inside."""
        recorder, generators = self.recorder, state.Generators(self.task.model)

        def observe(func: Any, args: Any, kwargs: Any) -> None:
            for function in extensions.gradient_formula(getattr(func, "default", func)):
                watcher.add(str(func), function)
            self.observe(func, args, kwargs)

        try:
            with (
                self._scopes(),
                self._rejecting_seeded_draws(),
                watcher,
                recorder,
                functions.Functions(recorder, observe),
                state.patched(recorder.symbols, "in_model_code", True),
                self._custom.recording(),
            ):
                yield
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
        for node in {node.op: node for node in recorder.nodes if node.is_extension}.values():
            extensions.reject_state(node, self.hints)
        for path, name in used:
            reason = f"it draws from {name}, and the draws would be repeated in every step"
            raise unsupported(path, reason, "use torch.rand or torch.randn")

    @contextlib.contextmanager
    def _rejecting_seeded_draws(self) -> Iterator[None]:
        """A pass that seeds PyTorch's generator repeats its draws, which Millrace's generator would not."""
        rejections = []

        def noting(original: Any, *args: Any, **kwargs: Any) -> Any:
            reason = "it sets PyTorch's generator and draws from it"
            rejections.append(self.recorder.reject(reason, "keep those numbers in a buffer"))
            return original(*args, **kwargs)

        with contextlib.ExitStack() as stack:
            for owner, name in itertools.product((torch, torch.random), ("manual_seed", "set_rng_state")):
                stack.enter_context(
                    threads.replaced(owner, name, functools.partial(noting, getattr(owner, name)))
                )
            yield
        if rejections and self.recorder.draws:
            raise rejections[0]

    def observe(self, func: Any, args: Any, kwargs: Any) -> None:
        if func is Tensor.register_hook and self.task.training:
            raise self.recorder.reject("it registers a tensor hook, which would not run", "remove the hook")

    def enter(self, scope: tuple[Call, ...]) -> None:
        self.recorder.scope = scope
        self._entries.append((torch._C._autograd._get_sequence_nr(), self.recorder.path))

    @contextlib.contextmanager
    def _scopes(self) -> Iterator[None]:
        paths = {id(module): path for path, module in self.task.model.named_modules() if path}
        numbers = itertools.count(1)

        def before(module: torch.nn.Module) -> None:
            if id(module) in paths:
                call = Call(paths[id(module)], type(module).__name__, next(numbers))
                self.enter((*self.recorder.scope, call))

        def after(module: torch.nn.Module) -> None:
            if id(module) in paths:
                self.enter(self.recorder.scope[:-1])

        with threads.around_modules(before, after):
            yield

    def adopt(self, tensor: Tensor) -> Value:
        value = Value(tensor.dtype, tuple(map(self.recorder.symbols.expr, tensor.shape)))
        if isinstance(tensor, FakeTensor):
            self.leftovers[value] = tensor
            return value
        name = self._names.get(id(tensor))
        if name is None:
            if tensor.is_meta:
                reason = "it reads a tensor on the meta device that is no parameter or buffer of the model"
                raise self.recorder.reject(reason, 'create that tensor with device="cpu"')
            name, tensor = self.constant(tensor)
            self.tensors[name] = tensor
        value.name = f"tensor.{name}"
        return self.sources.setdefault(name, value)

    def constant(self, tensor: Tensor) -> tuple[str, Tensor]:
        """The name of a tensor that is not the model's, and what the trace keeps of it."""
        with _disable_current_modes():
            tensor = tensor.detach()
            content = tensor.contiguous().reshape(-1).view(torch.uint8).numpy().tobytes()
        digest = hashlib.sha256(f"{tensor.dtype}{tuple(tensor.shape)}".encode() + content)
        return f"constant.{digest.hexdigest()[:16]}", tensor

    def _decide(self, value: Value) -> Tensor | None:
        """A tensor's contents, if they are the same in every step."""
        node = value.node
        if node and node.name == "_is_all_true":  # only assertions use it
            return torch.tensor(True)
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
        values = {self.sources[name]: self.task.weights.load(self.tensors[name]) for name in names}
        replay(nodes, values, int)
        return values[value]

    def reject_lost_gradients(self, outputs: Sequence[Tensor]) -> None:
        """Finds custom functions that were not traced, such as one that the forward pass defines."""
        pending: list[Any] = [output.grad_fn for output in outputs]
        seen = {parameter.grad_fn for parameter in self.task.model.parameters()}
        while pending:
            node = pending.pop()
            if node is None or node in seen:
                continue
            seen.add(node)
            pending += [following for following, _ in node.next_functions]
            function = getattr(node, "_forward_cls", None)
            if function and "millrace_rnn" not in function.__name__ and not self._custom.has_traced(node):
                place = bisect.bisect_right([count for count, _ in self._entries], node._sequence_nr())
                reason = (
                    f"the backward pass of the custom autograd.Function {function.__name__} would be lost"
                )
                advice = "define that class outside the forward pass"
                raise unsupported(self._entries[place - 1][1], reason, advice)

    def updates(self) -> dict[str, Value]:
        """The buffers that the pass wrote into or assigned to."""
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

    def result(self, outputs: list[Value], structure: Any, updates: dict[str, Value]) -> Trace:
        tensors, symbols = self._own, self.recorder.symbols
        weights = {name for name, tensor in tensors.items() if isinstance(tensor, torch.nn.Parameter)}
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
        if half.coarsest(
            value.dtype for value in [sources[n] for n in weights & sources.keys()] or self.inputs
        ):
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
            hints=self.hints,
            guards=dict.fromkeys(symbols.conditions(), "") | symbols.branches,
            fixed=symbols.fixed,
            fixed_by_operator=symbols.fixed_by_operator,
            watched=self.watched,
        )


def _forget_history(buffers: Sequence[Tensor]) -> None:
    """Autograd notes a traced write on the real buffer, although its contents stay."""
    for buffer in buffers:
        if buffer.grad_fn is not None:
            buffer.detach_()
