"""Derives times and leads from a study's raw results."""

import math
import statistics
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

from speed.processes import RunError

from .measure import steps_to_target
from .studies import Side, Study, System

LOSS_TOLERANCE = 1e-3  # relative; sides that share a curve differ by rounding, some of them to 16 bits


@dataclass(frozen=True)
class Results:
    study: Study
    raw: dict[str, Any]

    @property
    def links_mbit(self) -> list[int]:
        return sorted({record["mbit"] for record in self.raw["times"]})

    def runs(self, side: Side) -> list[dict[str, Any]]:
        return list(self.raw["curves"][side.curve.name]["runs"])

    def steps(self, side: Side) -> list[float]:
        """To the target, for each seed. Infinite for a miss."""
        return [steps_to_target(self.study, run) for run in self.runs(side)]

    def step_s(self, side: Side, mbit: int) -> list[float]:
        """For each turn."""
        return list(self._record(side, mbit)["step_s"])

    def seconds(self, side: Side, mbit: int) -> float:
        """The median steps to the target, times the median step."""
        return statistics.median(self.steps(side)) * statistics.median(self.step_s(side, mbit))

    def least_seconds(self, side: Side, mbit: int) -> float:
        """A lower bound, for a side that has missed the target."""
        return self.study.step_limit(side.curve) * statistics.median(self.step_s(side, mbit))

    def fastest(self, sides: Iterable[Side], mbit: int) -> Side:
        return min(sides, key=lambda side: self.seconds(side, mbit))

    def tuned(self, row: str, mbit: int) -> Side:
        return self.fastest((side for side in self.study.sides if side.row == row), mbit)

    def best_baseline(self, mbit: int) -> Side:
        return self.fastest((side for side in self.study.sides if not side.system.is_millrace), mbit)

    def fastest_dense_ddp(self, mbit: int) -> Side:
        """With or without the fp16 hook and accumulation."""
        sides = (side for side in self.study.sides if side.system is System.DDP and side.hook != "powersgd")
        return self.fastest(sides, mbit)

    def with_method(self, method: str) -> Side:
        (found,) = (side for side in self.study.sides if side.method == method)
        return found

    def gains(self, ours: Side, baseline: Side, mbit: int) -> list[float]:
        """The baseline's time over ours for each seed; 0 where either missed the target."""
        ratio = statistics.median(self.step_s(baseline, mbit)) / statistics.median(self.step_s(ours, mbit))
        pairs = zip(self.steps(ours), self.steps(baseline), strict=True)
        return [ratio * theirs / own if math.isfinite(own + theirs) else 0.0 for own, theirs in pairs]

    def check_first_losses(self) -> float:
        """Returns the largest relative difference between a side's first losses and those of its curve."""
        largest = 0.0
        for side in self.study.sides:
            if side.depends_on_cut:
                continue
            runs = self.runs(side) + self.raw["curves"][side.curve.name]["rejected"]
            expected = next(run["first_losses"] for run in runs if run["lr"] == side.curve.rates[0])
            for mbit in self.links_mbit:
                found = self._record(side, mbit)["first_losses"]
                differences = [abs(own / theirs - 1) for own, theirs in zip(found, expected, strict=True)]
                if not all(each <= LOSS_TOLERANCE for each in differences):
                    raise RunError(f"{side.name} has the losses {found}, but its curve has {expected}")
                largest = max([largest, *differences])
        return largest

    def _record(self, side: Side, mbit: int) -> Any:
        return next(each for each in self.raw["times"] if (each["side"], each["mbit"]) == (side.name, mbit))
