"""Graphs of operators that modify no argument, and their JSON form."""

import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

import torch

from ... import _torch
from . import sizes
from .sizes import Expr

Json = dict[str, Any]
aten: Any = torch.ops.aten


class Call(NamedTuple):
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
    shape: tuple[Expr, ...]
    node: "Node | None" = field(default=None, repr=False)
    name: str = ""


@dataclass(frozen=True)
class SizeOf:
    """An argument that depends on data: the product of ``value.shape[begin:end]`` when the graph runs."""

    value: Value
    begin: int
    end: int

    @property
    def shape(self) -> tuple[Expr, ...]:
        return self.value.shape[self.begin : self.end]


@dataclass(eq=False)
class Node:
    """``args`` follow the operator's schema. Nodes of one PyTorch function call share ``function``."""

    op: Any
    args: list[Any]
    outputs: list[Value | None]
    scope: tuple[Call, ...] = ()
    function: int = 0
    is_exact: bool = False  # see `exactness`
    allows_autocast: bool = True  # see `float32_regions`

    def __post_init__(self) -> None:
        for output in self.results:
            output.node = self

    @property
    def name(self) -> str:
        return operator_name(self.op)

    @property
    def is_extension(self) -> bool:
        return is_extension(self.op)

    @property
    def path(self) -> str:
        return self.scope[-1].path if self.scope else ""

    @property
    def inputs(self) -> list[Value]:
        read = (leaf.value if isinstance(leaf, SizeOf) else leaf for leaf in leaves(self.args))
        return [leaf for leaf in read if isinstance(leaf, Value)]

    @property
    def results(self) -> list[Value]:
        return [output for output in self.outputs if output is not None]

    @property
    def named(self) -> dict[str, Any]:
        return {each.name: arg for each, arg in zip(_torch.schema(self.op).arguments, self.args, strict=True)}

    @property
    def site(self) -> int | None:
        """The number of its random draws, if it has any."""
        return self.named.get("site") if self.op.namespace == "millrace" else None

    def set(self, name: str, value: Any) -> None:
        self.args[list(self.named).index(name)] = value

    def arguments(self, values: Mapping[Value, Value]) -> Any:
        """``args``, with the inputs that ``values`` maps replaced."""

        def mapped(leaf: Any) -> Any:
            if isinstance(leaf, SizeOf):
                return replace(leaf, value=mapped(leaf.value))
            return values.get(leaf, leaf) if isinstance(leaf, Value) else leaf

        return map_leaves(self.args, mapped)

    def copy(self, values: dict[Value, Value]) -> "Node":
        """Reads its inputs through ``values``, and enters its outputs there."""
        args = self.arguments(values)
        values.update((output, replace(output)) for output in self.results)
        return replace(self, args=args, outputs=[output and values[output] for output in self.outputs])


def is_extension(op: Any) -> bool:
    return op.namespace not in ("aten", "millrace")


def operator_name(op: Any) -> str:
    """An extension's includes its namespace, so that no rule mistakes it for one of PyTorch's."""
    return str(_torch.schema(op).name if is_extension(op) else _torch.opname(op))


def leaves(tree: Any) -> Iterator[Any]:
    if isinstance(tree, list | tuple):
        for branch in tree:
            yield from leaves(branch)
    else:
        yield tree


def map_leaves(tree: Any, function: Callable[[Any], Any]) -> Any:
    if isinstance(tree, list | tuple):
        return [map_leaves(branch, function) for branch in tree]
    return function(tree)


def bind(op: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> list[Any]:
    """All arguments, in the schema's order."""
    rest = _torch.schema(op).arguments[len(args) :]
    return [*args, *(kwargs.get(formal.name, _default(formal)) for formal in rest)]


def _default(formal: Any) -> Any:
    is_enum = any(name in str(formal.real_type) for name in ("ScalarType", "MemoryFormat", "Layout"))
    if is_enum and formal.default_value is not None:
        return {"memory_format": torch.contiguous_format, "dtype": torch.int64}.get(formal.name)
    return formal.default_value


def invoke(op: Any, args: Sequence[Any]) -> Any:
    pairs = list(zip(_torch.schema(op).arguments, args, strict=True))
    keywords = {formal.name: arg for formal, arg in pairs if formal.kwarg_only}
    return op(*(arg for formal, arg in pairs if not formal.kwarg_only), **keywords)


def needed(
    nodes: Sequence[Node], outputs: Iterable[Value | None], given: Callable[[Value], bool] = lambda _: False
) -> list[Node]:
    """The nodes that compute ``outputs`` from the ``given`` values, in their order."""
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
    """``seeds`` and all values computed from them."""
    reached = set(seeds)
    for node in nodes:
        if not reached.isdisjoint(node.inputs) and passes(node):
            reached.update(node.results)
    return reached


def carries_gradient(node: Node) -> bool:
    is_float = any(result.dtype.is_floating_point or result.dtype.is_complex for result in node.results)
    return is_float and node.name != "detach"


def replay(nodes: Iterable[Node], values: dict[Value, Any], size: Callable[[Expr], Any]) -> None:
    """Calls the operators under autograd, and adds their results to ``values``."""

    def resolve(leaf: Any) -> Any:
        if isinstance(leaf, SizeOf):
            return math.prod(values[leaf.value].shape[leaf.begin : leaf.end])
        return (
            values[leaf] if isinstance(leaf, Value) else size(leaf.expr) if isinstance(leaf, Size) else leaf
        )

    for node in nodes:
        results = leaves(invoke(node.op, map_leaves(node.args, resolve)))
        values.update(
            (output, result) for output, result in zip(node.outputs, results, strict=True) if output
        )


def size_argument(expr: Expr) -> Any:
    return Size(expr) if isinstance(expr, str | tuple) else expr


def shape_argument(shape: Iterable[Expr]) -> list[Any]:
    return [size_argument(size) for size in shape]


def flops(node: Node) -> Expr:
    """Of matrix products, convolutions, attention and recurrent layers; 0 for other operators."""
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
    if node.name == "rnn":
        return sizes.product([2, *shape[:2], sum(math.prod(weight.shape) for weight in args[3])])
    return 0


def torch_name(constant: Any) -> str:
    return str(constant).removeprefix("torch.")


def _encode(leaf: Any, names: Mapping[Value, str]) -> Any:
    if isinstance(leaf, Value):
        return {"value": names.get(leaf, leaf.name)}
    if isinstance(leaf, Size):
        return {"size": leaf.expr}
    if isinstance(leaf, SizeOf):
        return {"size_of": [names[leaf.value], leaf.begin, leaf.end]}
    if isinstance(leaf, float) and not math.isfinite(leaf):
        return {"float": str(leaf)}
    if isinstance(leaf, complex):
        return {"complex": [_encode(leaf.real, names), _encode(leaf.imag, names)]}
    if isinstance(leaf, torch.dtype | torch.device | torch.layout | torch.memory_format):
        return {type(leaf).__name__: torch_name(leaf)}
    return leaf


def to_json(
    nodes: Sequence[Node],
    outputs: Iterable[Value | None],
    names: dict[Value, str],
    used: set[Value] | None = None,
) -> Json:
    """Names the results, or those in ``used``, in ``names``, which graphs of one layer share."""
    encoded: list[Json] = []
    for node in nodes:
        args = map_leaves(node.args, lambda leaf: _encode(leaf, names))
        for result in node.results:
            if used is None or result in used:
                names[result] = f"v{len(names)}"
        results = [output and names.get(output) for output in node.outputs]
        encoded.append({"op": node.op.name(), "args": args, "outputs": results})
        if not node.allows_autocast:
            encoded[-1]["autocast"] = False
    return {"nodes": encoded, "outputs": [output and names.get(output, output.name) for output in outputs]}
