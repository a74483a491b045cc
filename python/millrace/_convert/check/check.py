"""Compares the results of a conversion with those of a reference, within what rounding explains."""

import contextlib
import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from ..._errors import Error
from ..ir import half
from ..ir.trace import Trace
from ..rejection import unsupported
from .outcome import Outcome, magnitude, pieces

# Relative to the largest element of a tensor or, for gradients, of the layer's gradients.
_TOLERANCE = {torch.float32: 1e-4, torch.float64: 1e-9} | {
    dtype: 2 * torch.finfo(dtype).eps for dtype in half.DTYPES
}
# A repeated check has far more samples and longer sequences, and with them longer sums.
REPEAT_FACTOR = 10
# On a device, the two sides use different kernels.
DEVICE_FACTOR = 10


class Mismatch(Exception):
    def __init__(self, path: str, what: str) -> None:
        super().__init__(what)
        self.path = path

    def on_device(self) -> "Mismatch":
        return Mismatch(self.path, f"on the model's device, {self}")

    @property
    def rejection(self) -> Error:
        advice = (
            "look for state or random numbers outside PyTorch, and for code that treats tracing specially"
        )
        return unsupported(self.path, f"converted, it does not compute what PyTorch does: {self}", advice)


@dataclass
class Compared:
    """One tensor of a comparison. Those of one ``group`` are measured on one scale."""

    path: str
    what: str
    group: str
    tensor: Tensor
    magnitude: float | None = None  # if ``tensor`` is a summary: the largest element of what it summarizes


def _distance(left: Tensor, right: Tensor) -> float:
    if left.shape != right.shape or left.dtype != right.dtype:
        return math.inf
    if not (left.is_floating_point() or left.is_complex()):
        left, right = left.double(), right.double()
    largest = 0.0
    for ours, theirs in zip(pieces(left), pieces(right), strict=True):
        difference = (half.widened(ours) - theirs).abs_()
        most = float(difference.max())
        if math.isnan(most):
            difference[(ours == theirs) | (ours.isnan() & theirs.isnan())] = 0
            most = float(difference.nan_to_num_(math.inf, math.inf).max())
        largest = max(largest, most)
    return largest


def compare(
    actual: Sequence[Tensor],
    expected: list[Compared],
    repeat: Callable[[int], list[Compared]],
    tolerance: float,
) -> None:
    """Raises ``Mismatch`` for a difference beyond the tolerance and beyond the reference's rounding noise.

    Rounding can flip a ReLU. ``repeat`` computes the reference again, with that strength of ``eager.Jitter``.
    """
    distances = [_distance(left, right.tensor) for left, right in zip(actual, expected, strict=True)]
    if not any(distances):
        return
    scales: dict[str, float] = {}
    for entry in expected:
        own = magnitude(entry.tensor) if entry.magnitude is None else entry.magnitude
        scales[entry.group] = max(scales.get(entry.group, 0.0), own)
    allowed = {group: tolerance * scale for group, scale in scales.items()}
    # A summary's rounding errors add up as its elements do.
    least = [0.0 if entry.magnitude is None else tolerance * magnitude(entry.tensor) for entry in expected]
    for strength in (0, 1, -1, 2, -2, 4, -4, 8, -8, 16, -16, None):
        limits = [max(own, allowed[entry.group]) for own, entry in zip(least, expected, strict=True)]
        failures = [index for index, limit in enumerate(limits) if distances[index] > limit]
        if not failures:
            return
        for entry, limit, other in (
            zip(expected, limits, repeat(strength), strict=True) if strength is not None else ()
        ):
            noise = _distance(entry.tensor, other.tensor)
            if strength == 0 and noise > limit:
                raise Mismatch(entry.path, f"{entry.what} changes between two equal calls of the model")
            if strength and math.isfinite(noise):
                allowed[entry.group] = max(allowed[entry.group], 4 * noise)
    distance, entry = distances[failures[0]], expected[failures[0]]
    raise Mismatch(
        entry.path, f"{entry.what} differs by {distance / (scales[entry.group] or 1):.2g} of its size"
    )


def compare_results(
    actual: Outcome,
    expected: Outcome,
    repeat: Callable[[int], Outcome],
    tolerance: float,
    output: str,
    place_of: Callable[[str], tuple[str, str]],
) -> None:
    """Calls ``compare``. ``output`` describes an output; ``place_of`` gives a gradient's path and group."""
    for name in expected.gradients.keys() ^ actual.gradients.keys():
        raise Mismatch(place_of(name)[0], f"only one side has a gradient for '{name}'")
    buffers = [name for name in actual.buffers if name in expected.buffers]

    def listed(result: Outcome) -> list[Compared]:
        entries = [
            Compared("", output, f"output {i}", result.outputs[i]) for i in range(len(expected.outputs))
        ]
        for name in actual.gradients:
            path, group = place_of(name)
            what = f"the gradient of '{name}'"
            values = result.gradients[name]
            if name in actual.non_finite or name in expected.non_finite:
                counts = result.non_finite.get(name, torch.zeros_like(values, dtype=torch.int64))
                if name in actual.summed | expected.summed:
                    # One side may have added a finite term where the other has only the non-finite sum.
                    values = values.masked_fill(counts > 0, math.nan)
                else:
                    entries.append(Compared(path, f"the non-finite part of {what}", what, counts))
            entries.append(Compared(path, what, group, values, result.magnitudes.get(name)))
        return entries + [Compared(n.rpartition(".")[0], f"'{n}'", n, result.buffers[n]) for n in buffers]

    tensors = [entry.tensor for entry in listed(actual)]
    compare(tensors, listed(expected), lambda jitter: listed(repeat(jitter)), tolerance)


@contextlib.contextmanager
def running_graphs(path: str = "", also: type[Exception] = Error) -> Iterator[None]:
    """Turns an ``Error`` of the graphs into a mismatch. Others, such as a lack of memory, need ``also``."""
    try:
        yield
    except (Error, also) as error:
        if isinstance(error, Error) and (error.key or "").startswith("MILLRACE_"):  # a wrong variable
            raise
        raise Mismatch(path, f"its graphs fail ({error})") from error


def tolerance(trace: Trace, dtype: torch.dtype, widened: bool = False) -> float:
    """Returns the tolerance for ``dtype``. A 16-bit step widens it, unless both sides ran ``widened``."""
    if not widened and (narrow := half.compute_dtype(trace)):
        return _TOLERANCE[narrow]
    casts = [node for node in trace.nodes if node.name == "_to_copy" and node.args[0].dtype == torch.float64]
    rounds = any(node.results[0].dtype == torch.float32 for node in casts)
    weights = [value.dtype for value in trace.weight_values]
    rounds |= any(each.is_floating_point and each != torch.float64 for each in weights)
    return _TOLERANCE[torch.float32 if rounds and dtype == torch.float64 else dtype]
