"""Traces each kind of block once. Later calls of equal submodules get a copy of the first one's nodes.

A call is copied if its arguments are tensors and constants of the same kinds, and if every attribute that the
first call read is equal. The first must have had no effect beside its results. A block that fills a key-value
cache has one, so its own code runs each time, and only its parts are copied.
"""

import contextlib
import functools
import operator
from collections import ChainMap, OrderedDict, defaultdict
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Any, TypeVar

import torch
from torch import Tensor
from torch.nn import Module

from ... import _native, _torch
from ..._quantized import encoding_of
from ..ir.custom_gradient import CustomGradient
from ..ir.graph import ModuleCall, Node, Value, needed
from ..module import device_view, state, threads
from ..module.guards import CONTAINERS, MISSING, items_of
from .fake_results import SYMBOLIC, argument_key
from .functional_graph import Slot
from .integers import UnreadInteger
from .recorder import Recorder
from .watcher import Read, Watcher, distinct

_CONSTANTS = {type(None), bool, int, float, str, torch.dtype, torch.device}
_CONTAINERS = {*CONTAINERS, OrderedDict, defaultdict, torch.Size}
_MAX_TEMPLATES = 3  # for blocks that differ only in their attributes
_MAX_DEPTH, _MAX_ITEMS = 4, 64  # of the containers that are compared by their contents

_T = TypeVar("_T")


class _NotReusable(Exception):
    pass


class CopiedResults(torch.autograd.Function):
    """Makes the results of a copied call depend on its arguments, for autograd. It has no backward pass."""

    @staticmethod
    def forward(ctx: object, results: list[Tensor], *arguments: Tensor) -> tuple[Tensor, ...]:
        return tuple(results)


class _BlockCall:
    """Describes a submodule's call. Calls with an equal ``signature`` have their lists in the same order."""

    def __init__(self, recorder: Recorder, module: Module, given: object) -> None:
        self._recorder, self._numbers = recorder, dict[int, int]()
        self.modules: list[Module] = []
        self.tensors: list[Tensor] = []  # the arguments, and then the parameters and buffers
        form = self._of_argument(given)
        self.arguments = list(self.tensors)
        self.signature = form, self._of_module(module), state.global_settings()

    def _number(self, part: object) -> int:
        return self._numbers.setdefault(id(part), len(self._numbers))

    def _of_tensor(self, tensor: Tensor | None) -> object:
        if tensor is None:
            return None
        self.tensors.append(tensor)
        flags = tensor.requires_grad, tensor.is_leaf, encoding_of(tensor)
        return self._number(tensor), type(tensor), argument_key(tensor), flags

    def _of_argument(self, part: Any) -> object:
        if type(part) is UnreadInteger:
            return id(part)
        if isinstance(part, Tensor) and self._recorder.is_current(part):
            return self._of_tensor(part)
        if type(part) in (tuple, list, dict, torch.Size):
            return type(part), tuple(map(self._of_argument, items_of(part)))
        if type(part) in _CONSTANTS or type(part) in SYMBOLIC:
            return argument_key(part)
        raise _NotReusable

    def _of_module(self, module: Module | None) -> object:
        if module is None or id(module) in self._numbers:
            return self._number(module)
        self._number(module)
        self.modules.append(module)
        own = (*_torch.parameters(module).items(), *_torch.buffers(module).items())
        return (
            type(module),
            device_view.target_shown_to(module),
            tuple([(name, self._of_tensor(tensor)) for name, tensor in own]),
            tuple([(name, self._of_module(child)) for name, child in _torch.children(module).items()]),
        )


@dataclass
class _TracePosition:
    """How far the trace has come."""

    nodes: int
    draws: int
    reads: int
    written: int
    module_calls: int
    function: int
    scope: tuple[ModuleCall, ...]


@dataclass
class _Result:
    slot: Slot
    meta: Tensor
    requires_grad: bool


@dataclass
class _Template:
    """A traced call. ``given`` maps the values that it reads to indices of its arguments and own tensors."""

    modules: list[Module]
    start: _TracePosition
    end: _TracePosition
    nodes: list[Node]
    draws: list[Node]
    given: dict[Value, int]
    reads: list[tuple[Read, int | None, object]]  # each with its owner's index in `modules`, and its value
    shared: list[object]  # the values of the variables and objects outside the model
    output: object  # with a `_Result` in place of each tensor


def _contents(value: Any, depth: int = _MAX_DEPTH) -> object:
    """Returns a value that is equal for equal constants, and for containers of the same objects."""
    kind = type(value)
    if kind in _CONSTANTS:
        return kind, value
    if kind not in _CONTAINERS:
        return id(value)
    if depth and 0 < len(value) <= _MAX_ITEMS:
        return kind, [_contents(item, depth - 1) for item in items_of(value)]
    return (id(value), len(value)) if value else kind


def _map_output(output: object, kind: type, function: Callable[[Any], object]) -> object:
    """Applies the function to the parts of this kind, in tuples and lists."""
    if isinstance(output, kind):
        return function(output)
    if type(output) in (tuple, list):
        return type(output)(_map_output(part, kind, function) for part in output)  # type: ignore[attr-defined, call-arg]
    if type(output) not in _CONSTANTS:
        raise _NotReusable
    return output


class _Copy:
    """Appends a template's nodes to the trace, as those of another call."""

    def __init__(
        self, recorder: Recorder, template: _Template, call: _BlockCall, paths: Mapping[int, str]
    ) -> None:
        self._recorder, self._template, self._call = recorder, template, call
        pairs = zip(template.modules, call.modules, strict=True)
        self._paths = {paths.get(id(old), ""): paths.get(id(new), "") for old, new in pairs}
        self._values = {value: recorder.value(call.tensors[index]) for value, index in template.given.items()}
        self._scopes: dict[tuple[ModuleCall, ...], tuple[ModuleCall, ...]] = {}
        self._nodes: dict[Node, Node] = {}
        self._fakes: dict[int, Tensor] = {}

    def append(self) -> object:
        """Returns the call's output."""
        recorder, template = self._recorder, self._template
        self._nodes = {node: self._node(node, self._values) for node in template.nodes}
        recorder.nodes += self._nodes.values()
        for draw in map(self._nodes.__getitem__, template.draws):
            draw.set("site", len(recorder.draws))
            recorder.draws.append(draw)
        output = _map_output(template.output, _Result, self._result)
        recorder.module_calls += template.end.module_calls - template.start.module_calls
        recorder.function += template.end.function - template.start.function
        return output

    def _node(self, node: Node, values: Any) -> Node:
        recorder, start = self._recorder, self._template.start
        if node.scope not in self._scopes:
            shift = recorder.module_calls - start.module_calls
            self._scopes[node.scope] = recorder.scope + tuple(
                ModuleCall(self._paths.get(path, path), kind, number + shift)
                for path, kind, number in node.scope[len(start.scope) :]
            )
        copy = node.copy(values)
        copy.scope, copy.function = (
            self._scopes[node.scope],
            node.function + recorder.function - start.function,
        )
        return copy

    def _slot(self, slot: Slot) -> Slot:
        # A view that changes nothing has no node in the graph.
        view = slot.view and (self._nodes.get(slot.view) or self._node(slot.view, ChainMap({}, self._values)))
        parent = slot.parent and self._slot(slot.parent)
        return replace(slot, value=self._values[slot.value], parent=parent, view=view)

    def _result(self, traced: _Result) -> Tensor:
        if id(traced) not in self._fakes:
            with _torch.disable_current_modes(), torch.enable_grad():
                fake = self._recorder.symbols.fakes.from_meta(traced.meta)
                if traced.requires_grad:
                    weight = torch.empty(0, device="cpu", requires_grad=True)  # stands for the block's own
                    (fake,) = CopiedResults.apply([fake], weight, *self._call.arguments)
            self._recorder.bind(fake, self._slot(traced.slot))
            self._fakes[id(traced)] = fake
        return self._fakes[id(traced)]


class BlockReuse:
    """``paths`` names the submodules by id. ``count_events`` counts what no copy would repeat."""

    def __init__(
        self, recorder: Recorder, watcher: Watcher, paths: Mapping[int, str], count_events: Callable[[], int]
    ) -> None:
        self._recorder, self._watcher, self._paths = recorder, watcher, paths
        self._count_events = count_events
        self._templates = defaultdict[object, list[_Template | None]](list)

    @contextlib.contextmanager
    def intercepting(self) -> Iterator[None]:
        call = functools.partial(self._call, getattr(Module, _torch.CALL))
        try:
            with threads.replaced(Module, _torch.CALL, call):
                yield
        finally:
            self._templates.clear()  # they hold fake tensors

    def _unrecorded(self, work: Callable[..., _T], *args: object) -> _T | None:
        """Returns None if the call is not reusable."""
        with (
            contextlib.suppress(_NotReusable),
            self._watcher.paused(),
            _torch.DisableTorchFunction(),
            state.patched(self._recorder.symbols, "in_model_code", False),
        ):
            return _native.call_unobserved(work, *args)
        return None

    def _call(
        self, original: Callable[..., object], module: Module, /, *args: object, **kwargs: object
    ) -> object:
        recorder = self._recorder
        if id(module) not in self._paths or recorder.in_custom_function:
            return original(module, *args, **kwargs)
        call = self._unrecorded(_BlockCall, recorder, module, (args, kwargs))
        if call is not None and (copied := self._unrecorded(self._copy, call)):
            return copied[0]
        if call is None or len(templates := self._templates[call.signature]) >= _MAX_TEMPLATES:
            return original(module, *args, **kwargs)
        start, events = self._position(), self._count_events()
        values = list(map(recorder.value, call.arguments))
        output = original(module, *args, **kwargs)

        def template() -> _Template | None:
            after = _BlockCall(recorder, module, (args, kwargs))
            has_no_effect = (
                after.signature == call.signature
                and all(map(operator.is_, after.tensors, call.tensors))
                and list(map(recorder.value, call.arguments)) == values
                and self._count_events() == events
                and self._watcher.changes.is_unchanged()
            )
            return self._template(call, start, output) if has_no_effect else None

        templates.append(self._unrecorded(template))  # None counts the attempt
        return output

    def _copy(self, call: _BlockCall) -> list[object]:
        """Repeats a matching template, and returns its output. The list is empty if none matches."""
        for template in filter(None, self._templates[call.signature]):
            if self._matches(template, call):
                self._repeat_reads(template, call)
                return [_Copy(self._recorder, template, call, self._paths).append()]
        return []

    def _position(self) -> _TracePosition:
        recorder = self._recorder
        nodes, draws, written = len(recorder.nodes), len(recorder.draws), len(recorder.written)
        reads = len(self._watcher.reads)
        return _TracePosition(
            nodes, draws, reads, written, recorder.module_calls, recorder.function, recorder.scope
        )

    def _shared_values(self, count: int | None = None) -> list[object]:
        return [_contents(value) for value in self._watcher.changes.shared_values(count)]

    def _template(self, call: _BlockCall, start: _TracePosition, output: object) -> _Template:
        recorder, roots = self._recorder, list[Value]()
        nodes, draws = recorder.nodes[start.nodes :], recorder.draws[start.draws :]
        made = {value for node in nodes for value in node.results}
        results: dict[int, _Result] = {}

        def result(tensor: Tensor) -> _Result:
            if id(tensor) not in results:
                if not recorder.is_current(tensor) or (tensor.requires_grad and tensor.is_leaf):
                    raise _NotReusable
                slot = recorder.snapshot(tensor)
                roots.append(slot.root.value)
                if (meta := recorder.symbols.fakes.meta_of(slot.fake)) is None:
                    raise _NotReusable
                results[id(tensor)] = _Result(slot, meta, tensor.requires_grad)
            return results[id(tensor)]

        output = _map_output(output, Tensor, result)
        # The caller may write into a result, so it must share no memory with anything else.
        if len(set(roots)) < len(roots) or not made.issuperset([*roots, *recorder.written[start.written :]]):
            raise _NotReusable
        kept = [slot.value for each in results.values() for slot in each.slot.chain]
        nodes = needed(nodes, [*kept, *(node.results[0] for node in draws)])
        tensors = call.tensors
        known = [index for index, tensor in enumerate(tensors) if recorder.is_current(tensor)]
        known.sort(key=lambda index: recorder.order_of(tensors[index]))
        given = {recorder.value(tensors[index]): index for index in known}
        read = {value for node in nodes for value in node.inputs} - made - {recorder.key}
        is_ambiguous = len(given) < len({id(tensors[index]) for index in known})
        if is_ambiguous or not read <= given.keys() or any(isinstance(n.op, CustomGradient) for n in nodes):
            raise _NotReusable
        indices = {id(module): index for index, module in enumerate(call.modules)}
        reads = distinct(self._watcher.reads[start.reads :])
        values = [(each, indices.get(id(each.owner)), _value_of(each.owner, each.name)) for each in reads]
        shared = self._shared_values()
        return _Template(call.modules, start, self._position(), nodes, draws, given, values, shared, output)

    def _matches(self, template: _Template, call: _BlockCall) -> bool:
        for read, index, value in template.reads:
            if _value_of(read.owner if index is None else call.modules[index], read.name) != value:
                return False
        return self._shared_values(len(template.shared)) == template.shared

    def _repeat_reads(self, template: _Template, call: _BlockCall) -> None:
        """Guards the attributes that the call's own code would have read."""
        for read, index, _ in template.reads:
            if index is None:
                self._watcher.reads.append(read)  # for the templates of the blocks around it
            else:
                self._watcher.repeat(Read(call.modules[index], read.name, read.is_by_name))


def _value_of(owner: object, name: str) -> object:
    attributes = getattr(owner, "__dict__", {})
    return _contents(attributes if name == "__dict__" else attributes.get(name, MISSING))
