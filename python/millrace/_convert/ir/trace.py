"""The graph of one forward pass, with the tensors that it reads and the conditions under which it holds."""

import itertools
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

from torch import Tensor

from ..._errors import Error
from ..module.guards import Guards
from .graph import Node, Value
from .sizes import Expr, Shape


@dataclass
class Trace:
    nodes: list[Node]
    inputs: list[Value]
    key: Value  # of the random draws
    outputs: list[Value]
    structure: Any  # how the task builds the model's result around the outputs
    tensors: dict[str, Tensor]  # that the graph may read
    sources: dict[str, Value]  # the tensors that it does read
    weights: set[str]
    updates: dict[str, Value]  # the new value of each changed buffer
    draws: list[Node]  # one for each random site
    hints: dict[str, int]  # the size at which each symbol was traced
    guards: dict[Expr, str]  # conditions on sizes, with the source line of those that are Python branches
    fixed: dict[str, str]  # the symbols that the model or an operator read as plain numbers, and where
    fixed_by_operator: bool
    watched: Guards  # what the model read beside tensors
    sparse_gradient: Error | None = None  # names a lookup whose gradient is dense in the graph
    differentiated: list[Value] = field(default_factory=list)  # the inputs that need a gradient
    numbers: list[Expr] = field(default_factory=list)  # the sizes that `structure` refers to

    @property
    def weight_values(self) -> list[Value]:
        return [value for name, value in self.sources.items() if name in self.weights]

    @property
    def batch_dims(self) -> list[int]:
        """The batch dimension of each random site."""
        return [node.named["batch_dim"] for node in self.draws]

    def sizes_of(self, batch: Sequence[Tensor]) -> dict[str, int]:
        return symbol_values(batch, [value.shape for value in self.inputs])


def symbol_values(batch: Sequence[Tensor], shapes: Sequence[Shape]) -> dict[str, int]:
    pairs = (zip(shape, tensor.shape, strict=True) for shape, tensor in zip(shapes, batch, strict=True))
    return {symbol: size for symbol, size in itertools.chain(*pairs) if isinstance(symbol, str)}
