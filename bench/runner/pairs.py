"""Lets the sides of a comparison take turns, and compares them round by round."""

import itertools
import math
import statistics
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import Any, TypeVar

from .processes import RunError

T = TypeVar("T")


def turn_order(sides: Iterable[str], round_number: int) -> list[str]:
    """Reverses the order in every other round, so that drift cancels."""
    return list(sides)[:: -1 if round_number % 2 else 1]


def alternate(measures: Mapping[str, Callable[[], T]], rounds: int) -> dict[str, list[T]]:
    """Calls each measure once per round."""
    results: dict[str, list[T]] = {name: [] for name in measures}
    for number in range(rounds):
        for name in turn_order(measures, number):
            results[name].append(measures[name]())
    return results


def paired_ratios(
    ours: Iterable[T], theirs: Iterable[T], seconds: Callable[[Any], float] = float
) -> list[float]:
    """Returns our speed over theirs in each round. ``seconds`` reads the time of a run."""
    return [seconds(other) / seconds(own) for own, other in zip(ours, theirs, strict=True)]


def speedup(ours_s: Iterable[float], theirs_s: Iterable[float]) -> float:
    """Returns the median of the paired ratios, which is what the manual calls a speedup."""
    return statistics.median(paired_ratios(ours_s, theirs_s))


def check_losses(sides: Collection[Sequence[float]], tolerance: float) -> None:
    """Raises unless the sides' losses agree within a relative tolerance, in the steps that all have made."""
    for losses in zip(*sides, strict=False):
        if not all(math.isclose(*pair, rel_tol=tolerance) for pair in itertools.combinations(losses, 2)):
            raise RunError(f"the losses differ: {list(sides)}")
