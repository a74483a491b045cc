"""Large outputs beside a loss, such as a language model's logits, which are computed when they are read."""

import functools
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor
from torch.utils import _pytree as pytree

from .._convert import sizes
from .._convert.calls.graphs import bytes_at, shape_at
from .._convert.graph import Node, Value, flops, needed, replay
from .._convert.shares import mixes_samples
from .._convert.trace import Trace

LEAST_BYTES = 32 << 20


@dataclass
class Tail:
    """``nodes`` compute ``output`` from ``start``, the input of the last matrix product, and ``sources``."""

    output: Value
    start: Value
    nodes: list[Node]
    sources: dict[str, Value]
    was_read: bool = False

    def pays_off(self, symbols: Mapping[str, int]) -> bool:
        kept = sum(bytes_at(value, symbols) for value in (self.start, *self.sources.values()))
        return not self.was_read and bytes_at(self.output, symbols) > max(kept, LEAST_BYTES)

    def defer(self, start: Tensor, tensors: Mapping[str, Tensor], symbols: Mapping[str, int]) -> Tensor:
        """Copies the weights now, because nothing announces a write through ``.data``."""
        values = {value: tensors[name].clone() for name, value in self.sources.items()}
        values[self.start] = start.clone()

        @functools.cache
        def compute() -> Tensor:
            self.was_read = True
            with torch.inference_mode(False), torch.autocast("cpu", enabled=False):
                replay(self.nodes, values, lambda expr: sizes.evaluate(expr, symbols))
                result = values[self.output].contiguous()
            values.clear()
            return result

        return DeferredTensor(shape_at(self.output, symbols), self.output.dtype, compute)


def find_tail(trace: Trace, output: Value) -> Tail | None:
    start = output
    while (node := start.node) and sizes.has_batch(start.shape) and not mixes_samples(node):
        per_sample = [value for value in node.inputs if sizes.has_batch(value.shape)]
        if len(per_sample) != 1:
            break
        start = per_sample[0]
        if flops(node) and start.node:
            nodes = needed(trace.nodes, [output], {start}.__contains__)
            read = {value for each in nodes for value in each.inputs if value.node is None}
            sources = {name: value for name, value in trace.sources.items() if value in read}
            return Tail(output, start, nodes, sources) if len(sources) == len(read) else None
    return None


def _of_values(name: str) -> Any:
    """For the methods that read a tensor's memory without an operator."""
    return lambda self, *args, **kwargs: getattr(self.view_as(self), name)(*args, **kwargs)


class DeferredTensor(Tensor):
    """Operators on it return ordinary tensors."""

    _compute: Callable[[], Tensor]
    __torch_function__: Any = torch._C._disabled_torch_function_impl

    def __new__(cls, shape: list[int], dtype: torch.dtype, compute: Callable[[], Tensor]) -> "DeferredTensor":
        tensor = Tensor._make_wrapper_subclass(cls, shape, dtype=dtype, device=torch.device("cpu"))
        tensor._compute = compute
        return tensor

    @classmethod
    def __torch_dispatch__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:  # type: ignore[override]
        args, kwargs = pytree.tree_map_only(cls, lambda tensor: tensor._compute(), (args, kwargs or {}))
        return func(*args, **kwargs)

    __reduce_ex__, __repr__ = _of_values("__reduce_ex__"), _of_values("__repr__")
    data_ptr, untyped_storage = _of_values("data_ptr"), _of_values("untyped_storage")
    numpy, tolist = _of_values("numpy"), _of_values("tolist")
