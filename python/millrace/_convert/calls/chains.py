"""Joins the traces of consecutive blocks into one, without tracing them again."""

from collections.abc import Hashable, Sequence
from dataclasses import replace
from typing import NamedTuple

import torch

from .. import cache
from ..ir import sizes
from ..ir.graph import Argument, ModuleCall, Node, Operator, Value, aten, bind, needed
from ..ir.sizes import Expr, Shape
from ..module.guards import Guards
from ..passes import manifest
from .arguments import BatchDim
from .computation import Computation


class Output(NamedTuple):
    link: int
    place: int


Source = int | Output
"""An input of the chain, counted from 0, or an output of an earlier link."""


class Link(NamedTuple):
    """A block of a chain. ``symbols`` expresses the block's sizes in those of the chain."""

    computation: Computation
    sources: list[Source]
    batch_dims: Sequence[BatchDim | None]
    symbols: dict[str, Expr]


def _in_chain(shape: Shape, symbols: dict[str, Expr]) -> Shape:
    return tuple(sizes.substitute(size, symbols) for size in shape)


def _samples_first(count: int, at: BatchDim | None) -> list[int]:
    return sorted(range(count), key=lambda dim: not at or dim != at.dim)


def tensor_name(link: int, name: str) -> str:
    return f"{link}.{name}"


class Wiring:
    """Which blocks form a chain, and what each one reads. ``sizes`` are the values of its symbols."""

    def __init__(self) -> None:
        self.links: list[Link] = []
        self.sizes: dict[str, int] = {}
        self._inputs: dict[int, Shape] = {}

    def add(
        self,
        computation: Computation,
        sources: list[Source],
        batch_dims: Sequence[BatchDim | None],
        own_sizes: dict[str, int],
    ) -> bool:
        """Appends a block and returns True, if the block sees the chain's samples and sizes."""
        symbols: dict[str, Expr] = {"B": "B"}
        entries = list(zip(computation.trace.inputs[1:], sources, batch_dims, strict=True))
        if self.sizes.get("B", own_sizes["B"]) != own_sizes["B"]:
            return False
        for value, source, at in entries:
            shape = self._shape(source, at)
            if shape is not None and not _unify(value.shape, shape, symbols):
                return False
        grown = self.sizes | {"B": own_sizes["B"]}
        for symbol, size in own_sizes.items():
            if symbol not in symbols:
                symbols[symbol] = f"T{len(grown)}" if len(grown) > 1 else "T"
                grown[str(symbols[symbol])] = size
        inputs = {at: _in_chain(value.shape, symbols) for value, at, _ in entries if isinstance(at, int)}
        if any(isinstance(size, tuple) for shape in inputs.values() for size in shape):
            return False
        self.sizes, self._inputs = grown, self._inputs | inputs
        self.links.append(Link(computation, sources, batch_dims, symbols))
        return True

    def _shape(self, source: Source, at: BatchDim | None) -> Shape | None:
        if isinstance(source, int):
            return self._inputs.get(source)
        link = self.links[source.link]
        shape = _in_chain(link.computation.trace.outputs[source.place].shape, link.symbols)
        return tuple(shape[dim] for dim in _samples_first(len(shape), at))

    def key(self, outputs: Sequence[Output]) -> Hashable:
        """Returns a key that is equal for chains of alike blocks, whichever LayerDrop has left out."""
        links = ((link.computation.key, link.computation.checkpoints, *link.sources) for link in self.links)
        return tuple(links), tuple(outputs)

    def join(self, outputs: Sequence[Output]) -> Computation:
        """Joins the blocks, to run with seed 0. The last inputs are ``[seed, 0, 0, 0]`` per drawing link."""
        return _Joiner(self).result(outputs)


def _unify(own: Shape, given: Shape, symbols: dict[str, Expr]) -> bool:
    return len(own) == len(given) and all(
        (size == "B") == ("B" in sizes.symbols(other))
        and other == (symbols.setdefault(size, other) if isinstance(size, str) else size)
        for size, other in zip(own, given, strict=True)
    )


class _Joiner:
    def __init__(self, wiring: Wiring) -> None:
        self._wiring = wiring
        first = wiring.links[0].computation.trace
        self._trace = replace(
            first,
            nodes=[],
            inputs=first.inputs[:1],
            structure=None,
            sources={},
            weights=set(),
            updates={},
            draws=[],
            hints=dict(wiring.sizes),
            guards={},
            watched=Guards(),
            differentiated=[],
            numbers=[],
        )
        self._values: dict[Source, Value] = {}
        self._seeds: list[Value] = []
        self._trained: list[str] = []
        for number, link in enumerate(wiring.links):
            self._add(number, link)

    def _emit(self, scope: ModuleCall, op: Operator, like: Value, shape: Shape, *args: Argument) -> Value:
        result = Value(like.dtype, shape)
        self._trace.nodes.append(Node(op, bind(op, args, {}), [result], (scope,)))
        return result

    def _given(self, number: int, link: Link, scope: ModuleCall) -> dict[Value, Value]:
        own, chain = link.computation.trace, self._trace
        values = {own.inputs[0]: chain.inputs[0]}
        for value, source, at in zip(own.inputs[1:], link.sources, link.batch_dims, strict=True):
            shape = _in_chain(value.shape, link.symbols)
            if source not in self._values:
                chain.inputs.append(self._values.setdefault(source, Value(value.dtype, shape)))
                chain.differentiated += chain.inputs[-1:] if value in own.differentiated else []
            values[value] = self._values[source]
            if isinstance(source, Output) and at and at.dim:
                order = _samples_first(len(shape), at)
                values[value] = self._emit(scope, aten.permute.default, value, shape, values[value], order)
        for name, value in own.sources.items():
            values[value] = replace(value, name=f"tensor.{tensor_name(number, name)}")
            chain.sources[tensor_name(number, name)] = values[value]
        if own.draws:  # a block draws the same numbers in any chain, and alone
            self._seeds.append(seed := Value(torch.int64, own.key.shape))
            values[own.key] = self._emit(scope, aten.add.Tensor, seed, seed.shape, chain.key, seed)
        return values

    def _add(self, number: int, link: Link) -> None:
        own, chain, symbols = link.computation.trace, self._trace, link.symbols
        scope = ModuleCall(str(number), link.computation.header["name"], number)
        first_function = max((node.function for node in chain.nodes), default=0) + 1
        values = self._given(number, link, scope)

        for original in own.nodes:
            node = original.copy(values)
            node.substitute(symbols)
            node.scope = (scope, *(call._replace(path=f"{number}.{call.path}") for call in node.scope))
            node.function += first_function
            chain.nodes.append(node)
            chain.draws += [node] if original in own.draws else []
        self._values |= {Output(number, place): values[value] for place, value in enumerate(own.outputs)}
        self._trained += [tensor_name(number, name) for name in link.computation.trained]
        chain.weights |= {tensor_name(number, name) for name in own.weights}
        chain.updates |= {tensor_name(number, name): values[value] for name, value in own.updates.items()}
        chain.guards |= {sizes.substitute(guard, symbols): line for guard, line in own.guards.items()}

    def result(self, outputs: Sequence[Output]) -> Computation:
        trace, blocks = self._trace, [link.computation for link in self._wiring.links]
        trace.inputs += self._seeds
        for index, value in enumerate(trace.inputs):
            value.name = f"input.{index}"
        trace.outputs = [self._values[output] for output in outputs]
        trace.nodes = needed(trace.nodes, [*trace.outputs, *trace.updates.values()])
        names = [value.name for value in trace.inputs]
        return Computation(
            trace,
            cache.digest(self._wiring.key(outputs)),
            manifest.header("blocks", blocks[0].header["dtype"], "train", names, trace),
            self._trained,
            [blocks[link].differentiable[place] for link, place in outputs],
            any(block.checkpoints for block in blocks),
            "",
        )
