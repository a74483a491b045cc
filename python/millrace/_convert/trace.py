"""One forward pass of the model and its loss on fake tensors, as a graph."""

import bisect
import builtins
import contextlib
import hashlib
import itertools
import math
import threading
import traceback
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor
from torch._subclasses.fake_tensor import FakeTensor
from torch.nn.modules import module as modules
from torch.utils import _pytree as pytree
from torch.utils._python_dispatch import _disable_current_modes

from .._errors import Error
from . import functions, state
from .batch import Loss, Signature
from .graph import Call, Node, Size, Value, dependents, leaves, needed, replay
from .recorder import Recorder
from .rejection import source_line, unsupported
from .sizes import Expr
from .symbolic import Symbols
from .weights import Weights


@dataclass
class Task:
    """What to convert. ``purpose`` is ``train``, ``evaluate`` or ``predict``."""

    model: torch.nn.Module
    loss: Loss | None
    purpose: str
    signature: Signature
    example: list[Tensor]
    trained: set[str] = field(default_factory=set)
    weights: Weights = field(default_factory=Weights)

    @property
    def training(self) -> bool:
        return self.purpose == "train"


@dataclass
class Trace:
    """``tensors`` holds what the graph may read, and ``sources`` the values that it does read.

    ``updates`` has the new value of each changed buffer, ``draws`` the node of each random site, and
    ``guards`` the conditions on sizes, with the source line of those that are Python branches.
    ``fixed`` has the symbols that were read as plain numbers, by the model or by an operator.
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


class TraceError(Exception):
    """The model raised an exception on fake tensors. ``rejection`` reports it, if nothing else helps."""

    def __init__(self, rejection: Error) -> None:
        super().__init__(rejection.message)
        self.rejection = rejection


class _Tracer:
    def __init__(self, task: Task, symbols: Symbols, tensors: dict[str, Tensor]) -> None:
        self.task = task
        self.tensors = dict(tensors)
        self.sources: dict[str, Value] = {}
        self.leftovers: dict[Value, Tensor] = {}  # fake tensors that an earlier pass left in the model
        self.decided: dict[str, Error] = {}  # constants whose values Python has read
        self.recorder = Recorder(symbols, keeps_detach=task.training, adopt=self.adopt, decide=self._decide)
        self._names = {id(tensor): name for name, tensor in tensors.items()}
        self._entries: list[tuple[int, str]] = [(-1, "")]  # autograd's node count at each change of scope

    def run(self, inputs: Sequence[Value]) -> tuple[list[Value], Any]:
        task, recorder = self.task, self.recorder
        fakes = [recorder.given(value) for value in inputs]
        try:
            in_model_code = state.patched(recorder.symbols, "in_model_code", True)
            with self._scopes(), recorder, functions.Functions(recorder, task.training), in_model_code:
                output = task.signature.call(task.model, fakes)
                if task.purpose != "predict":
                    self._enter((Call("loss", "", 0),))
                    output = task.signature.loss(output, task.loss, fakes)
        except Error:
            raise
        except Exception as error:
            line = source_line(reversed(list(traceback.walk_tb(error.__traceback__))))
            reason = f"tracing it raised {type(error).__name__}: {str(error).strip().partition(chr(10))[0]}"
            advice = "write this step with PyTorch's tensor operators"
            raise TraceError(unsupported(recorder.path, reason, advice, line)) from error
        if task.training:
            self._reject_custom_functions(output)
        parts, tree = pytree.tree_flatten(output)
        for part in parts:
            if not (part is None or isinstance(part, Tensor | bool | int | float | str)):
                reason = f"its output holds a {type(part).__name__}"
                raise unsupported("", reason, "return tensors in tuples, lists or dicts")
        values = [recorder.value(part) for part in parts if isinstance(part, Tensor)]
        return values, (tree, [... if isinstance(part, Tensor) else part for part in parts])

    def _enter(self, scope: tuple[Call, ...]) -> None:
        self.recorder.scope = scope
        self._entries.append((torch._C._autograd._get_sequence_nr(), self.recorder.path))

    @contextlib.contextmanager
    def _scopes(self) -> Iterator[None]:
        paths = {id(module): path for path, module in self.task.model.named_modules() if path}
        numbers, thread = itertools.count(1), threading.get_ident()

        def before(module: torch.nn.Module, args: Any) -> None:
            if id(module) in paths and threading.get_ident() == thread:
                call = Call(paths[id(module)], type(module).__name__, next(numbers))
                self._enter((*self.recorder.scope, call))

        def after(module: torch.nn.Module, args: Any, output: Any) -> None:
            if id(module) in paths and threading.get_ident() == thread:
                self._enter(self.recorder.scope[:-1])

        with modules.register_module_forward_pre_hook(before), modules.register_module_forward_hook(after):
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
            with _disable_current_modes():
                tensor = tensor.detach()
                content = tensor.contiguous().reshape(-1).view(torch.uint8).numpy().tobytes()
            digest = hashlib.sha256(f"{value.dtype}{value.shape}".encode() + content)
            name = f"constant.{digest.hexdigest()[:16]}"
            self.tensors[name] = tensor
        value.name = f"tensor.{name}"
        return self.sources.setdefault(name, value)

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
        if varies or len(names) < len(read):
            return None
        advice = "keep the computation in tensors, for example with torch.where"
        for name in names:
            self.decided[name] = self.recorder.reject(
                f"Python reads '{name}', which training changes", advice
            )
        values = {self.sources[name]: self.task.weights.load(self.tensors[name]) for name in names}
        replay(nodes, values, int)
        return values[value]

    def _reject_custom_functions(self, loss: Tensor) -> None:
        pending: list[Any] = [loss.grad_fn]
        seen = set()
        while pending:
            node = pending.pop()
            if node is None or node in seen:
                continue
            seen.add(node)
            pending += [following for following, _ in node.next_functions]
            function = getattr(node, "_forward_cls", None)
            if function and "millrace_rnn" not in function.__name__:
                place = bisect.bisect_right([count for count, _ in self._entries], node._sequence_nr())
                reason = (
                    f"the backward pass of the custom autograd.Function {function.__name__} would be lost"
                )
                advice = "write it with PyTorch's operators and detach(), such as `2 * x.detach() - x`"
                raise unsupported(self._entries[place - 1][1], reason, advice)


def trace(task: Task, shapes: Sequence[tuple[Expr, ...]], hints: Mapping[str, int]) -> Trace:
    """Traces the task on inputs of these shapes. The model must be ``state.borrowed``."""
    model, symbols = task.model, Symbols(hints)
    inputs = [
        Value(tensor.dtype, shape, name=f"input.{index}")
        for index, (tensor, shape) in enumerate(zip(task.example, shapes, strict=True))
    ]
    tensors = state.named_tensors(model)
    before, generators = state.Snapshot(model), state.generator_states(model)
    tracer = _Tracer(task, symbols, tensors)
    with contextlib.ExitStack() as stack:
        stack.callback(before.restore)
        stack.callback(_forget_history, [tensor for tensor in tensors.values() if not tensor.requires_grad])
        stack.enter_context(state.patched(builtins, "len", functions.symbolic_len))
        stack.enter_context(state.patched(math, "sqrt", functions.symbolic_sqrt))
        outputs, structure = tracer.run(inputs)
        for (path, name), now in state.generator_states(model).items():
            if now != generators.get((path, name), now):
                reason = f"it draws from {name}, and the draws would be repeated in every step"
                raise unsupported(path, reason, "use torch.rand or torch.randn")
        updates = _updates(tracer, tensors)
        if any(before.changes()) or before.grown():
            _reject_memory(tracer, inputs)
    weights = {name for name, tensor in tensors.items() if isinstance(tensor, torch.nn.Parameter)}
    nodes = needed(tracer.recorder.nodes, [*outputs, *updates.values()])
    read = {*outputs, *updates.values(), *(value for node in nodes for value in node.inputs)}
    if not read.isdisjoint(tracer.leftovers):
        raise unsupported(
            "", "it reads a tensor that an earlier trace left behind", "clear the model's cache"
        )
    sources = {name: value for name, value in tracer.sources.items() if value in read or name in updates}
    return Trace(
        nodes=nodes,
        inputs=inputs,
        key=tracer.recorder.key,
        outputs=outputs,
        structure=structure,
        tensors=tensors | {name: tracer.tensors[name] for name in sources},
        sources=sources,
        weights=weights,
        updates=updates,
        draws=tracer.recorder.draws,
        hints=dict(hints),
        guards=dict.fromkeys(symbols.conditions(), "") | symbols.branches,
        fixed=symbols.fixed,
        fixed_by_operator=symbols.fixed_by_operator,
    )


def _forget_history(buffers: Sequence[Tensor]) -> None:
    """Autograd notes a traced write on the real buffer, although its contents stay."""
    for buffer in buffers:
        if buffer.grad_fn is not None:
            buffer.detach_()


def _updates(tracer: _Tracer, tensors: dict[str, Tensor]) -> dict[str, Value]:
    """The buffers that the pass wrote into or assigned to."""
    recorder, task = tracer.recorder, tracer.task
    current = tensors | dict(task.model.named_buffers())
    updates = {}
    for name, original in tensors.items():
        if current[name] is original and not recorder.knows(original):
            continue
        old, new = tracer.adopt(original), recorder.value(current[name])
        if new is old:
            continue
        path, _, leaf = name.rpartition(".")
        if name in tracer.decided:
            raise tracer.decided[name]
        if isinstance(original, torch.nn.Parameter):
            raise unsupported(path, f"it overwrites the parameter '{leaf}'", "compute a new tensor instead")
        if (new.dtype, new.shape) != (old.dtype, old.shape):
            raise unsupported(
                path, f"it changes the shape or dtype of '{leaf}'", "keep those of a buffer fixed"
            )
        if not task.training:
            raise unsupported(path, f"it changes '{leaf}' in evaluation mode", "update it only in training")
        updates[name] = new
    for path, module in task.model.named_modules():
        for name, value in vars(module).items():
            if type(value) is Tensor and recorder.knows(value) and recorder.value(value).node:
                reason = f"it writes into '{name}', which is not a buffer"
                raise unsupported(path, reason, "register it with register_buffer")
    return updates


def _reject_memory(first: _Tracer, inputs: Sequence[Value]) -> None:
    """The pass assigned attributes. A second pass tells caches from state that carries over."""
    task, recorder = first.task, first.recorder
    advice = "keep state in a buffer, or pass it in the batch"
    between = state.Snapshot(task.model)
    holders = {
        id(leaf): (path, name)
        for path, module in task.model.named_modules()
        for name, value in (*vars(module).items(), *module._buffers.items())
        for leaf in leaves(value)
    }
    buffers = {id(buffer) for buffer in task.model.buffers()}
    second = _Tracer(task, recorder.symbols, first.tensors)
    outputs, _ = second.run(inputs)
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
