"""The module's side of a converted call: what it reads from the module, writes to it, and returns."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from ..._convert.calls import arguments, results
from ..._convert.calls.conversion import CallConversion
from ..._convert.calls.views import Leaf
from ..._convert.conversion_cache import OTHER_ARGUMENTS, OTHER_SIZE
from ..._convert.ir import sizes
from ..._convert.module.layouts import with_strides
from ..._errors import invalid
from ..._quantized import codes_of
from .call import ConvertedCall, Values
from .deferred import DeferredTensor, take_view
from .variant import Variant

Args = tuple[object, ...]
Kwargs = dict[str, object]


@dataclass
class Invocation:
    """A conversion bound to arguments: their tensors, ``given``, and their objects' parts, ``things``."""

    conversion: CallConversion
    variant: Variant
    given: list[Tensor]
    objects: list[Any]
    things: list[Any]
    symbols: dict[str, int]

    @property
    def flops(self) -> int:
        return int(sizes.evaluate(self.conversion.computation.flops, self.symbols))

    def inputs(self) -> list[Tensor]:
        return arguments.graph_inputs(self.given, self.conversion.batch_dims)

    def tensors(self) -> dict[str, Tensor]:
        """Returns what the workers read: the module's tensors, or the codes of quantized ones."""
        return {name: codes_of(self.conversion.tensor(name)) for name in self.conversion.trace.sources}

    def draw_seed(self) -> int:
        return int(torch.randint(1 << 62, (), device="cpu")) if self.conversion.trace.draws else 0

    def run(self) -> tuple[object, ConvertedCall]:
        """Runs the call on the workers, and returns its result. A failure leaves the module unchanged."""
        conversion, structure = self.conversion, self.conversion.structure
        memory, replaced = structure.memory, {name: conversion.tensor(name) for name in structure.rebound}

        def finish(values: Values) -> Values:
            if any(values[value] for value in structure.violations):
                raise invalid("a check of its values fails")
            for value in memory.strides.keys() & values.keys():
                values[value] = laid_out(values[value], memory.strides_at(value, self.symbols))
            conversion.store({name: values[value] for name, value in conversion.trace.updates.items()})
            return {value: values[value] for value in conversion.trace.outputs}

        call = ConvertedCall(self.variant, self.inputs(), self.tensors(), self.symbols, self.draw_seed())
        values = call.run(finish)
        return self.result([values[value] for value in conversion.trace.outputs], values, replaced), call

    def result(
        self,
        outputs: Sequence[Tensor],
        taken: Values | None = None,
        replaced: Mapping[str, Tensor] | None = None,
    ) -> object:
        """Builds the module's result, and repeats its assignments to its own and its arguments' fields.

        ``taken`` holds the views that exist, and ``replaced`` the earlier tensors of assigned buffers.
        """
        conversion, structure = self.conversion, self.conversion.structure
        views: list[Tensor] = []
        readers: dict[str, Any] = {
            "output": outputs.__getitem__,
            "view": views.__getitem__,
            "input": self.given.__getitem__,
            "argument": self.things.__getitem__,
            "number": lambda index: sizes.evaluate(conversion.trace.numbers[index], self.symbols),
            "tensor": lambda name: (replaced or {}).get(name, conversion.tensor(name)),
            "object": lambda thing: thing,
        }

        def read(leaf: Leaf) -> Any:
            return readers[leaf.kind](leaf.key)

        for view in structure.memory.views:
            known = taken.get(view.value) if taken else None
            views.append(take_view(view, read(view.base), self.symbols) if known is None else known)
        leaves = list(map(read, structure.leaves))
        for name, leaf in structure.shared_buffers.items():
            buffer = read(leaf)
            conversion.assign({name: buffer.computed() if isinstance(buffer, DeferredTensor) else buffer})
        output, assigned, written = results.put_together(structure.template, leaves)
        for holder, name, setting in structure.settings:
            holder[name] = setting
        for (holder, name), value in zip(conversion.assigned, assigned, strict=True):
            holder[name] = value
        structure.use.write(self.things, written)
        return output


def match(conversion: CallConversion, variant: Variant, args: Args, kwargs: Kwargs) -> Invocation | str:
    """Binds a conversion to these arguments, or returns the name of what keeps it from holding."""
    tensors, objects, integers = list[Tensor](), list[Any](), list[int]()
    carried = tuple(holder.get(name) for holder, name in conversion.carried)
    if arguments.flatten_call((args, kwargs), carried, tensors, objects, integers) != conversion.form:
        return "a tensor in an attribute"
    if conversion.integers.first_mismatch(integers) is not None:
        return OTHER_ARGUMENTS
    tensors += conversion.integers.inputs_for(integers)
    if (symbols := conversion.symbols(tensors)) is None:
        return OTHER_SIZE
    if (things := conversion.structure.use.match(objects)) is None:
        return "an object among the arguments"
    return conversion.change() or Invocation(conversion, variant, tensors, objects, things, symbols)


def laid_out(tensor: Tensor, strides: tuple[int, ...]) -> Tensor:
    """Returns an output with these strides, on which a later ``view`` or ``randn_like`` depends."""
    if tensor.stride() == strides:
        return tensor
    if isinstance(tensor, DeferredTensor):
        like = torch.empty_strided(tensor.shape, strides, dtype=tensor.dtype, device="meta")
        return DeferredTensor(like, tensor.computed)
    return with_strides(tensor, strides)
