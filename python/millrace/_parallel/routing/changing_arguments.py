"""Names the argument or the size for which a conversion does not hold, with a remedy."""

import numbers
from collections.abc import Iterator, Sequence
from typing import Any

import torch
from torch.nn import Module

from ..._convert.calls.arguments import Form
from ..._convert.calls.conversion import CallConversion
from ..._convert.module.signatures import parameters_of

Change = tuple[str, str]  # what has changed, and the remedy

_FOR_NUMBERS = "pass it as a tensor, or give it only a few values"


def _by_name(module: Module, form: Any) -> dict[str, Any]:
    """Returns the form of each argument."""
    (_, _, positional), (_, keywords, values) = form[2][:2]
    parameters = parameters_of(module.forward).values()
    known = [each.name for each in parameters if each.kind <= each.POSITIONAL_OR_KEYWORD]
    names = [known[index] if index < len(known) else f"args[{index}]" for index in range(len(positional))]
    return dict(zip([*names, *keywords], [*positional, *values], strict=True))


def _leaves(name: str, form: Any) -> Iterator[tuple[str, Any]]:
    """Yields the parts of an argument. The items of a list share its name."""
    if form[0] in (torch.Tensor, object) or len(form) == 2:
        yield name, form
        return
    _, keys, items = form
    yield name, (form[0], keys, len(items))
    for index, item in enumerate(items):
        yield from _leaves(name if keys is None else f"{name}.{keys[index]}", item)


def _all_leaves(module: Module, form: Form) -> list[tuple[str, Any]]:
    return [leaf for name, each in _by_name(module, form).items() for leaf in _leaves(name, each)]


def value(module: Module, conversion: CallConversion, form: Form, integers: Sequence[int]) -> Change | None:
    """Finds the first argument whose value or structure differs from that of the conversion."""
    for name in sorted(_by_name(module, form).keys() ^ _by_name(module, conversion.form).keys()):
        return f"the presence of the argument '{name}'", "pass the same arguments in every call"
    leaves = _all_leaves(module, form)
    for (name, new), (_, old) in zip(leaves, _all_leaves(module, conversion.form), strict=False):
        if new != old:
            is_number = issubclass(new[0], numbers.Number)
            return f"the argument '{name}'", _FOR_NUMBERS if is_number else "pass a padded tensor instead"
    changed = numbers.Integral, conversion.integers.first_mismatch(integers)
    return next(((f"the argument '{name}'", _FOR_NUMBERS) for name, each in leaves if each == changed), None)


def size(
    module: Module, conversion: CallConversion, integers: Sequence[int], shapes: Sequence[torch.Size]
) -> Change | None:
    """Finds a size that differs from that of the conversion: a fixed one first, and the batch size last."""
    found: list[tuple[int, Change]] = []
    for name, (kind, index, *_) in _all_leaves(module, conversion.form):
        if kind is numbers.Integral and index in conversion.integers.sizes:
            if integers[index] != conversion.integers.values[index]:
                found.append((1, (f"the argument '{name}'", "give it only a few values")))
        elif kind is torch.Tensor:
            traced, samples = conversion.trace.inputs[1 + index].shape, conversion.batch_dims[index]
            for dim, (old, new) in enumerate(zip(conversion.shapes[index], shapes[index], strict=True)):
                if old != new:
                    rank = 2 if samples and samples.dim == dim else int(old not in traced)
                    what = f"the size of '{name}' in dimension {dim}"
                    found.append((rank, (what, "pad the inputs to a few lengths")))
    return min(found, key=lambda each: each[0])[1] if found else None
