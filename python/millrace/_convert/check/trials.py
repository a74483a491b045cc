"""Chooses the sizes at which a conversion is checked, and makes batches of those sizes."""

import contextlib
import itertools
from collections.abc import Callable, Iterator, Mapping, Sequence

import torch
from torch import Tensor

from ..ir import sizes, traits
from ..ir.sizes import Shape
from ..ir.trace import Trace
from ..rejection import reporting_bad_batch
from .outcome import Outcome

_SHORT_LENGTH = 12
_SMALL_IMAGE = 65  # strides would reduce a smaller one to a pixel or two


def resized(batch: Sequence[Tensor], trace: Trace, wanted: Mapping[str, int]) -> list[Tensor]:
    """Resizes a batch by taking evenly spaced samples and positions, so that padding still occurs."""
    return [_resized(tensor, value.shape, wanted) for tensor, value in zip(batch, trace.inputs, strict=True)]


def _resized(tensor: Tensor, shape: Shape, wanted: Mapping[str, int]) -> Tensor:
    for dim, symbol in enumerate(shape):
        if isinstance(symbol, str):
            available = tensor.shape[dim]
            tensor = tensor.index_select(dim, torch.linspace(0, available - 1, wanted[symbol]).round().long())
            if symbol == "B" and dim == 0 and available < len(tensor) and tensor.dim() > 1:
                tensor = torch.stack([sample.roll(index, -1) for index, sample in enumerate(tensor)])
    return tensor.detach().contiguous()


def trusts_offsets(trace: Trace) -> bool:
    """Whether an operator might read out of bounds if a batch were resized and its offsets were not."""
    unchecked = (node for node in trace.nodes if traits.has(node.op, traits.Trait.UNCHECKED))
    return any(value.dtype in (torch.int32, torch.int64) for node in unchecked for value in node.inputs)


def trial_sizes(
    trace: Trace, sizes_of_example: Mapping[str, int], mixes_samples: bool
) -> Iterator[dict[str, int]]:
    """Yields the sizes to check at, the smallest first and the example's last."""
    example, guards = dict(sizes_of_example), trace.guards
    if trusts_offsets(trace):
        yield example
        return
    lengths = [symbol for symbol in example if symbol != "B"]
    least = 5 if mixes_samples else 3
    counts = [count for count in (least, least + 1) if count != trace.hints["B"]][:1]
    counts += [example["B"] + 1, example["B"] - 1, example["B"]]
    longest = max((example[symbol] for symbol in lengths), default=0)
    families = [
        [
            {s: size + index for index, s in enumerate(lengths)}
            for size in range(7, min(longest, _SHORT_LENGTH))
        ]
        + [{s: example[s] - longest + size for s in lengths} for size in range(7, longest)]
        + [{s: example[s] + step for s in lengths} for step in (1, 2, -1, -2)],
        [{s: example[s] // divisor for s in lengths} for divisor in (4, 2)],
        [{s: example[s] for s in lengths}],
    ]
    planes = (node.args[0].shape[2:] for node in trace.nodes if node.name == "convolution")
    if any(sum(bool(sizes.symbols(size)) for size in plane) > 1 for plane in planes):
        steps = [*range(_SMALL_IMAGE - longest, 0), 33, 32, 64, 1, 2, 4, 8, 16]
        families[0] = [{s: example[s] + step for s in lengths} for step in steps]
    for family in families:
        options = ({"B": count, **option} for count in counts for option in family)
        other = (option for option in options if all(option[s] > 1 for s in lengths) and option["B"] > 0)
        yield from itertools.islice((option for option in other if sizes.holds(guards, option)), 1)
    yield example


def first_usable(
    options: Sequence[dict[str, int]],
    run: Callable[[dict[str, int]], Outcome],
    accepts: Callable[[Outcome], bool],
) -> tuple[dict[str, int], Outcome]:
    """Returns the first sizes at which the reference runs and gives an acceptable result, or the last."""
    for option in options[:-1]:
        with contextlib.suppress(Exception):
            if accepts(result := run(option)):
                return option, result
    with reporting_bad_batch():
        return options[-1], run(options[-1])


def unequal_parts(count: int, mixes_samples: bool, divides: bool) -> list[int]:
    first = 2 if mixes_samples else 1
    return [first, count - first] if divides and count >= 2 * first else [count]
