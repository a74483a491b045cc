"""Derives times and speedups from raw results. Pair i has seed i's steps and round i's step time."""

import statistics
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

from runner.pairs import paired_ratios
from runner.processes import RunError

from .counting import Run, steps_to_target
from .design import Side, Study, Testbed

LOSS_TOLERANCE = 1e-3  # relative; sides that share a curve differ by rounding, some of them to 16 bits


@dataclass(frozen=True)
class Results:
    study: Study
    raw: dict[str, Any]

    def record(self, testbed: Testbed, side: Side) -> Any:
        return self.raw["times"][testbed.name][side.name]

    def runs(self, testbed: Testbed, side: Side) -> list[Run]:
        return list(self.raw["curves"][side.curve.name]["runs"][str(self.record(testbed, side)["batch"])])

    def steps(self, testbed: Testbed, side: Side) -> list[float]:
        """Returns each seed's steps to the target, which are infinite for a miss."""
        return [steps_to_target(self.study, run) for run in self.runs(testbed, side)]

    def timed(self, testbed: Testbed, side: Side, what: str = "step_s") -> list[float]:
        """Returns a time of each round."""
        return [turn[what] for turn in self.record(testbed, side)["turns"]]

    def seconds(self, testbed: Testbed, side: Side) -> list[float]:
        """Returns each pair's time to the target."""
        pairs = zip(self.steps(testbed, side), self.timed(testbed, side), strict=True)
        return [steps * step_s for steps, step_s in pairs]

    def fastest(self, testbed: Testbed, sides: Iterable[Side]) -> Side:
        return min(sides, key=lambda side: statistics.median(self.seconds(testbed, side)))

    def best_baseline(self, testbed: Testbed) -> Side:
        return self.fastest(testbed, (side for side in testbed.sides if not side.system.is_millrace))

    def gains(self, testbed: Testbed, ours: Side, baseline: Side) -> list[float]:
        """Returns each pair's speedup. Our miss gives 0, and the baseline's counts as ending at the limit."""
        limit = self.study.step_limit(self.record(testbed, baseline)["batch"])
        pairs = zip(self.steps(testbed, baseline), self.timed(testbed, baseline), strict=True)
        return paired_ratios(self.seconds(testbed, ours), (min(steps, limit) * each for steps, each in pairs))

    def final_accuracies(self, curve: str) -> list[float]:
        """Returns each seed's accuracy after the study's `quality_steps`."""
        return [each["accuracy"] for each in self.raw["curves"][curve]["quality"]]

    def check_first_losses(self) -> float:
        """Returns the largest relative difference between a side's first losses and those of its curve."""
        largest = 0.0
        for testbed in self.study.testbeds:
            for side in testbed.sides:
                record = self.record(testbed, side)
                tuned = self.raw["curves"][side.curve.name]["tuning"][str(record["batch"])][0]
                found, expected = record["first_losses"], tuned["first_losses"]
                differences = [abs(own / theirs - 1) for own, theirs in zip(found, expected, strict=True)]
                if not all(each <= LOSS_TOLERANCE for each in differences):
                    raise RunError(f"{side.name} has the losses {found}, but its curve has {expected}")
                largest = max([largest, *differences])
        return largest
