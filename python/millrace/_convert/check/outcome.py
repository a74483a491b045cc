"""The results of one side of a check, in which a large weight's gradient is kept only as a summary.

A summary is a linear sketch: each of its elements is a sum, with random signs, of elements of the gradient.
It is not scaled, so an error in a single element reaches it undiminished, and it has about the gradient's
norm. The summaries of a gradient's terms add up to that of their sum, so no term is kept either.
Elements that are not finite would hide the others of their sum, so they are counted instead.
"""

import contextlib
import functools
import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor

from ... import _torch
from ..ir import half

_SUMMARY_ELEMENTS = 8191  # a prime, so that the rows and columns of a matrix spread over all sums
_ROWS_AT_ONCE = 32


@dataclass
class Outcome:
    """``magnitudes`` has the largest element of each gradient of which ``gradients`` has a summary.

    ``non_finite`` counts the elements that each sum of a summary leaves out, if there are any. ``summed``
    names the gradients that came in several terms.
    """

    outputs: list[Tensor]
    gradients: dict[str, Tensor] = field(default_factory=dict)
    buffers: dict[str, Tensor] = field(default_factory=dict)
    magnitudes: dict[str, float] = field(default_factory=dict)
    non_finite: dict[str, Tensor] = field(default_factory=dict)
    summed: set[str] = field(default_factory=set)

    def add_gradient(self, name: str, term: Tensor, in_full: bool = False) -> None:
        """Adds a term of a gradient, on the host. A large one is summarized, unless ``in_full``."""
        with _torch.DisableTorchFunction(), _torch.disable_current_modes(), _torch.DisableAutocast():
            term = term.detach().to_dense()
            if in_full or term.numel() < 2 * _SUMMARY_ELEMENTS or term.is_complex():
                term = term.to("cpu", copy=True)  # a view would keep its whole base
            else:
                term, counts, largest = _summarize(term)
                self.magnitudes[name] = max(self.magnitudes.get(name, 0.0), largest)
                if counts is not None:
                    self.non_finite[name] = counts + self.non_finite.get(name, 0)
            if name in self.gradients:
                self.summed.add(name)
                term = self.gradients[name].add_(term)
            self.gradients[name] = term

    def add_gradients(
        self,
        roots: Sequence[Tensor],
        seeds: Sequence[Tensor] | None,
        weights: Mapping[str, Tensor],
        others: Mapping[str, Tensor] | None = None,
    ) -> None:
        """Differentiates ``roots`` by ``weights``, and by ``others``, whose gradients are kept in full.

        Each term of a weight's gradient is taken from the operator that computes it, so autograd holds none.
        """
        names, leaves = {id(each): name for name, each in weights.items()}, {**weights, **(others or {})}

        def take(slots: dict[int, str], terms: Sequence[Tensor | None], _: object) -> object:
            for index, name in slots.items():
                if (term := terms[index]) is not None:
                    self.add_gradient(name, term)
            return tuple(None if index in slots else term for index, term in enumerate(terms))

        with contextlib.ExitStack() as hooks:
            for node in _autograd_nodes(roots):
                targets = (id(getattr(following, "variable", None)) for following, _ in node.next_functions)
                if slots := {index: names[key] for index, key in enumerate(targets) if key in names}:
                    hooks.enter_context(node.register_hook(functools.partial(take, slots)))
            found = torch.autograd.grad(roots, list(leaves.values()), seeds, allow_unused=True)
        for name, rest in zip(leaves, found, strict=True):
            if rest is not None:
                self.add_gradient(name, rest, in_full=name not in weights)


def _autograd_nodes(roots: Sequence[Tensor]) -> Iterator[Any]:
    pending: list[Any] = [root.grad_fn for root in roots]
    seen = set[object]()
    while pending:
        if (node := pending.pop()) is not None and node not in seen:
            seen.add(node)
            pending += [following for following, _ in node.next_functions]
            yield node


def _summarize(gradient: Tensor) -> tuple[Tensor, Tensor | None, float]:
    """Returns the summary in at least float32, any counts of non-finite elements, and the ``magnitude``."""
    sums = torch.zeros(_SUMMARY_ELEMENTS, dtype=half.widened(gradient.dtype), device="cpu")
    counts, largest = None, 0.0
    for index, stored in enumerate(torch.split(gradient.reshape(-1), _ROWS_AT_ONCE * _SUMMARY_ELEMENTS)):
        piece = half.widened(stored.cpu())
        low, high = map(float, piece.aminmax())
        if not math.isfinite(high - low):
            places = piece.isfinite().logical_not_().nonzero()[:, 0]
            found = torch.bincount(places % _SUMMARY_ELEMENTS, minlength=_SUMMARY_ELEMENTS)
            counts = found if counts is None else counts + found
            piece = piece.nan_to_num(0, 0, 0)
            low, high = map(float, piece.aminmax())
        rows, rest = divmod(len(piece), _SUMMARY_ELEMENTS)
        sums.addmv_(
            piece[: len(piece) - rest].view(rows, _SUMMARY_ELEMENTS).t(), _signs(index, sums.dtype)[:rows]
        )
        sums[:rest] += piece[len(piece) - rest :]
        largest = max(largest, -low, high)
    return sums, counts, largest


@functools.cache
def _signs(seed: int, dtype: torch.dtype) -> Tensor:
    generator = torch.Generator().manual_seed(seed)
    with torch.inference_mode(False):
        return torch.randint(2, (_ROWS_AT_ONCE,), generator=generator, dtype=dtype, device="cpu") * 2 - 1


def pieces(tensor: Tensor) -> Sequence[Tensor]:
    """Splits a tensor, because small temporaries are reused and large ones are mapped afresh."""
    tensor = torch.view_as_real(tensor.resolve_conj()) if tensor.is_complex() else tensor
    return torch.split(tensor.reshape(-1), 1 << 18) if tensor.numel() else ()


def magnitude(tensor: Tensor) -> float:
    """Returns the largest finite element; 0 for integers, which must be equal."""
    largest = 0.0
    for piece in pieces(tensor) if tensor.is_floating_point() or tensor.is_complex() else ():
        low, high = map(float, piece.aminmax())
        is_finite = math.isfinite(high - low)
        largest = max(
            largest, max(-low, high) if is_finite else float(piece.abs().nan_to_num_(0, 0, 0).max())
        )
    return largest
