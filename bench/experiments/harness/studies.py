"""Reads an experiment's figures from a study that bench/time_to_accuracy.py has published."""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from statistics import fmean

from runner.pairs import paired_ratios
from runner.tables import times
from until.design import HOST_CORES, Side, Testbed
from until.published import published
from until.studies import PLAIN

from .context import Context
from .experiment import Outcome

CHOSEN_AFTER = "the target and the ranges of the tuning, from untimed trials"


@dataclass(frozen=True)
class Gains:
    by_hosts: dict[int, list[float]]

    @property
    def pooled(self) -> list[float]:
        return [gain for gains in self.by_hosts.values() for gain in gains]

    def __str__(self) -> str:
        return " / ".join(map(times, self.by_hosts.values()))


class StudiedMethod:
    """One method on all of a study's testbeds that have it. Records the measurements that it reads."""

    def __init__(self, context: Context, study: str, method: str) -> None:
        self._context, self._results, self._method = context, published(study), method
        testbeds = self._results.study.testbeds
        self._testbeds = [each for each in testbeds if any(side.method == method for side in each.sides)]

    @property
    def hosts(self) -> str:
        return " / ".join(str(testbed.hosts) for testbed in self._testbeds) + " hosts"

    @property
    def setting(self) -> str:
        link = self._testbeds[0].name.partition(", ")[2]
        return f"[{self._results.study.model}](time-to-accuracy.md), {HOST_CORES} cores per host, {link}"

    def over(self, *methods: str) -> Gains:
        """Returns the speed to the target over that of the fastest of these methods."""
        return self._gains(lambda testbed: self._results.fastest(testbed, map(testbed.side, methods)))

    def over_pytorch(self) -> Gains:
        return self._gains(self._results.best_baseline)

    def exchange_over(self, method: str) -> Gains:
        """Returns the speed of the exchange alone."""
        found = {}
        for testbed in self._testbeds:
            sides = self._recorded(testbed, testbed.side(method))
            ours_s, theirs_s = (self._results.timed(testbed, side, "exchange_s") for side in sides)
            found[testbed.hosts] = paired_ratios(ours_s, theirs_s)
        return Gains(found)

    def accuracy_within(self, points: float) -> tuple[bool, str]:
        """Compares the mean accuracy after equal steps with that of exact training."""
        curves = self._testbeds[0].side(self._method).curve.name, PLAIN
        for curve in curves:
            self._context.record({"curve": curve}, accuracies=self._results.final_accuracies(curve))
        ours, exact = (fmean(self._results.final_accuracies(curve)) for curve in curves)
        return 100 * (exact - ours) <= points, f"accuracy {ours:.1%} against {exact:.1%}"

    def _gains(self, baseline: Callable[[Testbed], Side]) -> Gains:
        found = {}
        for testbed in self._testbeds:
            found[testbed.hosts] = self._results.gains(testbed, *self._recorded(testbed, baseline(testbed)))
        return Gains(found)

    def _recorded(self, testbed: Testbed, baseline: Side) -> Sequence[Side]:
        """Returns the method's side and the baseline."""
        sides = testbed.side(self._method), baseline
        for side in sides:
            record = self._results.record(testbed, side)
            settings = {"side": side.name, "hosts": testbed.hosts, "batch": record["batch"]}
            if all(each["settings"] != settings for each in self._context.measurements):
                steps = [each if math.isfinite(each) else None for each in self._results.steps(testbed, side)]
                self._context.record(settings, steps=steps, turns=record["turns"])
        return sides


def against_baseline(ours: StudiedMethod, method: str, label: str, points: float, options: str) -> Outcome:
    """Judges the speed to the target over another method, provided that the accuracy is within `points`."""
    gains = ours.over(method)
    is_accurate, accuracies = ours.accuracy_within(points)
    return Outcome(
        figure=f"speed to the target on {ours.hosts}: {gains} over {label}, and {ours.over_pytorch()} over "
        f"PyTorch's best; {accuracies}",
        setting=f"{ours.setting}, {options}",
        gains=gains.pooled,
        condition_met=is_accurate,
    )
