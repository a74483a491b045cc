"""Graphs of operators that modify no argument, and their JSON form."""

import functools
import math
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple, Protocol

import torch
from torch import Tensor

from ... import _torch
from ..._quantized import Encoding
from . import sizes
from .model_format import GraphEntry, NodeEntry
from .sizes import Expr, Shape

aten: Any = torch.ops.aten
_SEQUENCES = (list, tuple)


class Operator(Protocol):
    """One of PyTorch's ``OpOverload``s, or a ``CustomGradient``."""

    @property
    def namespace(self) -> str: ...
    @property
    def is_view(self) -> bool: ...
    def name(self) -> str: ...
    def __call__(self, *args: Any, **kwargs: Any) -> Any: ...


class ModuleCall(NamedTuple):
    """One call of a submodule."""

    path: str
    kind: str
    number: int


@dataclass(frozen=True)
class Size:
    """An argument that depends on the batch's sizes."""

    expr: Expr


@dataclass(eq=False)
class Value:
    """A tensor: the result of ``node``, or given to the graph under ``name``."""

    dtype: torch.dtype
    shape: Shape
    node: "Node | None" = field(default=None, repr=False)
    name: str = ""
    encoding: Encoding | None = None  # of a quantized weight, which a call passes as its codes

    @property
    def is_differentiable(self) -> bool:
        return self.dtype.is_floating_point or self.dtype.is_complex

    def shape_at(self, symbols: Mapping[str, int]) -> list[int]:
        return [sizes.evaluate(size, symbols) for size in self.shape]


@dataclass(frozen=True)
class SizeOf:
    """An argument that depends on data: the product of ``value.shape[begin:end]`` when the graph runs."""

    value: Value
    begin: int
    end: int

    @property
    def shape(self) -> Shape:
        return self.value.shape[self.begin : self.end]


TorchConstant = torch.dtype | torch.device | torch.layout | torch.memory_format
Argument = Value | Size | SizeOf | int | float | complex | str | TorchConstant | Sequence["Argument"] | None


@dataclass(eq=False)
class Node:
    """An application of an operator. Nodes of one PyTorch function call share ``function``."""

    op: Operator
    args: list[Any]  # each is the Argument that the schema asks for
    outputs: list[Value | None]
    scope: tuple[ModuleCall, ...] = ()
    function: int = 0
    is_exact: bool = False  # see `exactness`
    allows_autocast: bool = True  # see `float32_regions`
    # These follow from `op` and `outputs`, which therefore change only through their methods.
    name: str = field(init=False, repr=False)
    results: list[Value] = field(init=False, repr=False)

    def __post_init__(self) -> None:
        self.set_op(self.op)
        self.set_outputs(self.outputs)
        for output in self.results:
            output.node = self

    def set_op(self, op: Operator) -> None:
        self.op, self.name = op, operator_name(op)

    def set_outputs(self, outputs: list[Value | None]) -> None:
        """Replaces the outputs. They keep their own ``node``."""
        self.outputs, self.results = outputs, [output for output in outputs if output is not None]

    @property
    def is_extension(self) -> bool:
        return is_extension(self.op)

    @property
    def path(self) -> str:
        return self.scope[-1].path if self.scope else ""

    @property
    def inputs(self) -> list[Value]:
        return _values_in(self.args)

    @property
    def named(self) -> dict[str, Any]:
        return dict(zip(signature(self.op).names, self.args, strict=True))

    @property
    def site(self) -> int | None:
        """The number that identifies the node's random draws, or None if it makes none."""
        return self.named.get("site") if self.op.namespace == "millrace" else None

    def set(self, name: str, value: Argument) -> None:
        self.args[signature(self.op).names.index(name)] = value

    def arguments(self, values: Mapping[Value, Value]) -> list[Argument]:
        """Returns ``args``, with the inputs that ``values`` maps replaced."""

        def mapped(leaf: Argument) -> Argument:
            if isinstance(leaf, SizeOf):
                return replace(leaf, value=values.get(leaf.value, leaf.value))
            return values.get(leaf, leaf) if isinstance(leaf, Value) else leaf

        return list(map_leaves(self.args, mapped))

    def substitute(self, symbols: Mapping[str, Expr]) -> None:
        """Replaces symbols in the node's arguments and in the shapes of its results."""

        def argument(leaf: Argument) -> Argument:
            return size_argument(sizes.substitute(leaf.expr, symbols)) if isinstance(leaf, Size) else leaf

        self.args = map_leaves(self.args, argument)
        for value in self.results:
            value.shape = tuple(sizes.substitute(size, symbols) for size in value.shape)

    def copy(self, values: dict[Value, Value]) -> "Node":
        """Returns a copy that reads its inputs through ``values``, and adds its results to that mapping."""
        args = self.arguments(values)
        for each in self.results:
            values[each] = Value(each.dtype, each.shape, None, each.name, each.encoding)
        outputs = [output and values[output] for output in self.outputs]
        return Node(self.op, args, outputs, self.scope, self.function, self.is_exact, self.allows_autocast)


class OperatorSignature(NamedTuple):
    """What is often read of an operator's schema, which is slow to ask."""

    name: str
    names: tuple[str, ...]  # of the arguments
    defaults: tuple[object, ...]
    positional: int  # the arguments after so many are keywords
    writes_out: bool


def _read_signature(op: Operator) -> OperatorSignature:
    schema = _torch.schema(op)
    return OperatorSignature(
        schema.name if is_extension(op) else _torch.opname(op),
        tuple(formal.name for formal in schema.arguments),
        tuple(map(_default, schema.arguments)),
        sum(not formal.kwarg_only for formal in schema.arguments),
        any(formal.is_out for formal in schema.arguments),
    )


_signature_of_overload = functools.cache(_read_signature)


def signature(op: Operator) -> OperatorSignature:
    if isinstance(op, _torch.OpOverload):
        return _signature_of_overload(op)
    return _read_signature(op)  # the cache would keep a custom gradient's graph alive


def _values_in(args: Iterable[object]) -> list[Value]:
    found = []
    for arg in args:
        if type(arg) is Value:
            found.append(arg)
        elif arg is None or type(arg) is int:
            continue
        elif isinstance(arg, _SEQUENCES):
            found += _values_in(arg)
        elif type(arg) is SizeOf:
            found.append(arg.value)
    return found


def is_extension(op: Operator) -> bool:
    return op.namespace not in ("aten", "millrace")


def operator_name(op: Operator) -> str:
    """Returns the name without overload. An extension keeps its namespace, to differ from PyTorch's."""
    return signature(op).name


def leaves(tree: object) -> Iterator[Any]:
    for branch in tree if isinstance(tree, _SEQUENCES) else (tree,):
        if isinstance(branch, _SEQUENCES):
            yield from leaves(branch)
        else:
            yield branch


def map_leaves(tree: object, function: Callable[[Any], object]) -> Any:
    if isinstance(tree, _SEQUENCES):
        return [
            map_leaves(each, function) if isinstance(each, _SEQUENCES) else function(each) for each in tree
        ]
    return function(tree)


def bind(op: Operator, args: Sequence[object], kwargs: Mapping[str, object]) -> list[Any]:
    """Returns all arguments of a call in the schema's order, with defaults filled in."""
    _, names, defaults, *_ = signature(op)
    return [*args, *map(kwargs.get, names[len(args) :], defaults[len(args) :])]


def _default(formal: torch.Argument) -> object:
    is_enum = any(name in str(formal.real_type) for name in ("ScalarType", "MemoryFormat", "Layout"))
    if is_enum and formal.default_value is not None:
        return {"memory_format": torch.contiguous_format, "dtype": torch.int64}.get(formal.name)
    return formal.default_value


def invoke(op: Operator, args: Sequence[object]) -> Any:
    _, names, _, positional, _ = signature(op)
    return op(*args[:positional], **dict(zip(names[positional:], args[positional:], strict=True)))


def needed(
    nodes: Sequence[Node], outputs: Iterable[Value | None], given: Callable[[Value], bool] = lambda _: False
) -> list[Node]:
    """Returns the nodes that compute ``outputs`` from the ``given`` values, in their order."""
    wanted = {output for output in outputs if output and not given(output)}
    kept = []
    for node in reversed(nodes):
        if not wanted.isdisjoint(node.results):
            kept.append(node)
            wanted.update(value for value in node.inputs if not given(value))
    return kept[::-1]


def dependents(
    nodes: Iterable[Node], seeds: Iterable[Value], passes: Callable[[Node], bool] = lambda _: True
) -> set[Value]:
    """Returns ``seeds`` and all values that are computed from them by nodes that ``passes`` accepts."""
    reached = set(seeds)
    for node in nodes:
        if not reached.isdisjoint(node.inputs) and passes(node):
            reached.update(node.results)
    return reached


def readers(nodes: Iterable[Node]) -> defaultdict[Value, list[Node]]:
    """Maps each value to the nodes that read it, in their order and once for each use."""
    index = defaultdict[Value, list[Node]](list)
    for node in nodes:
        for value in node.inputs:
            index[value].append(node)
    return index


def carries_gradient(node: Node) -> bool:
    return any(result.is_differentiable for result in node.results) and node.name != "detach"


def replay(
    nodes: Iterable[Node],
    values: dict[Value, Tensor],
    size: Callable[[Expr], object],
    call: Callable[..., object] = invoke,
) -> None:
    """Calls the operators under autograd, and adds their results to ``values``."""

    def resolve(leaf: Argument) -> object:
        if isinstance(leaf, SizeOf):
            return math.prod(values[leaf.value].shape[leaf.begin : leaf.end])
        return (
            values[leaf] if isinstance(leaf, Value) else size(leaf.expr) if isinstance(leaf, Size) else leaf
        )

    for node in nodes:
        results = leaves(call(node.op, map_leaves(node.args, resolve)))
        values.update(
            (output, result) for output, result in zip(node.outputs, results, strict=True) if output
        )


def size_argument(expr: Expr) -> Size | int | float:
    return Size(expr) if isinstance(expr, str | tuple) else expr


def shape_argument(shape: Iterable[Expr]) -> list[Argument]:
    return [size_argument(size) for size in shape]


def flops(node: Node) -> Expr:
    """Returns the FLOPs of a product, convolution, attention, scan or recurrent layer; 0 for others."""
    args, shape = node.args, node.results[0].shape
    if node.name in ("mm", "bmm", "mv", "addmm", "baddbmm", "addmv"):
        return sizes.product([2, *shape, args["add" in node.name].shape[-1]])
    if node.name == "_grouped_mm":
        return sizes.product([2, *args[0].shape, shape[-1]])
    if node.name == "convolution":
        positions = args[0].shape if node.named["transposed"] else shape
        return sizes.product([2, *positions, *args[1].shape[1:]])
    if node.name in ("attention", "_scaled_dot_product_flash_attention_for_cpu"):
        return sizes.product([4, *shape, args[1].shape[-2]])
    if node.name in ("linear_scan", "selective_scan"):  # each element of a state is read and written
        return sizes.product([4 if node.named.get("beta") is None else 6, *shape, args[1].shape[-1]])
    if node.name == "rnn":
        return sizes.product([2, *shape[:2], sum(math.prod(weight.shape) for weight in args[3])])
    return 0


def torch_name(constant: TorchConstant) -> str:
    return str(constant).removeprefix("torch.")


def encode_argument(leaf: Argument, names: Mapping[Value, str]) -> object:
    if isinstance(leaf, Value):
        return {"value": names.get(leaf, leaf.name)}
    if isinstance(leaf, Size):
        return {"size": leaf.expr}
    if isinstance(leaf, SizeOf):
        return {"size_of": [names[leaf.value], leaf.begin, leaf.end]}
    if isinstance(leaf, float) and not math.isfinite(leaf):
        return {"float": str(leaf)}
    if isinstance(leaf, complex):
        return {"complex": [encode_argument(leaf.real, names), encode_argument(leaf.imag, names)]}
    if isinstance(leaf, TorchConstant):
        return {type(leaf).__name__: torch_name(leaf)}
    return leaf


def to_json(
    nodes: Sequence[Node],
    outputs: Iterable[Value | None],
    names: dict[Value, str],
    used: set[Value] | None = None,
) -> GraphEntry:
    """Encodes a graph. Adds its results, or those in ``used``, to ``names``, which a layer's graphs share."""
    encoded: list[NodeEntry] = []
    for node in nodes:
        args = map_leaves(node.args, lambda leaf: encode_argument(leaf, names))
        for result in node.results:
            if used is None or result in used:
                names[result] = f"v{len(names)}"
        results = [names.get(output) if output else None for output in node.outputs]
        encoded.append({"op": node.op.name(), "args": args, "outputs": results})
        if not node.allows_autocast:
            encoded[-1]["autocast"] = False
    return {"nodes": encoded, "outputs": [names.get(each, each.name) if each else None for each in outputs]}
