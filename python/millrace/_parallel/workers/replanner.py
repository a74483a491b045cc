"""Corrects a placement's predictions by its measured steps, and takes another plan when that pays.

A profile takes a moment, on one host. Steps show each host's speed, each link's, and the script's own time.
The plan changes if the gain repays the change within as many steps again as the present layout has run.
"""

import contextlib
import statistics
import time
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace

from ... import _native
from ..._errors import Error
from ..._remote.placement import Placement
from ..._remote.planning import SitePlan
from ..reporting.report import Report
from .placed_plans import MainPlan, PlacedPlans
from .step_meter import MeasuredStep

_FEW_STEPS = 2  # that are measured at first, that show a slowdown, and that are measured after it
_STEPS_BETWEEN_CORRECTIONS = (_FEW_STEPS, 6, 64)  # the last one repeats
_LEAST_HORIZON = 30  # the steps that a run is expected to go on, however young its layout is
_SLOWDOWN = 1.5  # refit when steps take this many times as long as at the last fit
_NEW_FIGURE = 1.1  # search again when a fit changes the step, or a host's computing, by this factor
_LOADED_KEYS = ("schedule", "microbatches", "recompute", "pending_calls")  # those that a program depends on


class Replanner:
    """``transfers`` is the trace of the last correction, with the steps that it was taken for.

    ``step_before_slowdown`` is the step at that correction, while it measures what has slowed it since.
    """

    def __init__(self, placement: Placement, plans: PlacedPlans, report: Report) -> None:
        self.transfers: tuple[str, Sequence[MeasuredStep]] | None = None
        self.step_before_slowdown: float | None = None
        self._placement, self._plans, self._report = placement, plans, report
        self._extra_work, self._reviews = report.timeline.extra_work, plans.reviews
        self._tried: dict[object, tuple[float, SitePlan]] = {}  # each layout's latest step and plan
        self._change: tuple[float, float] | None = None  # its start and its predicted time, with one step
        self._reload_s: float | None = None  # what the last change took beyond moving the weights
        self._measure_anew()

    def _measure_anew(self) -> None:
        self._steps, self._waits = 0, iter(_STEPS_BETWEEN_CORRECTIONS)  # the first counts those of the layout
        self._steps_to_measure = next(self._waits)
        self._searched: SitePlan | None = None  # the prediction at the last search
        self._has_slowed = False  # so a move that does not pay yet may do so once the horizon has grown
        self.step_before_slowdown = None

    @property
    def _horizon(self) -> int:
        return max(_LEAST_HORIZON, self._steps)

    def end_step(self) -> None:
        """Follows each optimizer step."""
        extra_work, self._extra_work = self._extra_work, self._report.timeline.extra_work
        self._steps += 1
        if (main := self._plans.main) is not None:
            main.placed.meter.end_step(is_typical=extra_work == self._extra_work)
        if self._change is not None:
            (start_s, predicted_s), self._change = self._change, None
            self._reload_s = max(0.0, time.monotonic() - start_s - predicted_s)

    def correct(self) -> None:
        """Corrects a plan across hosts by its measured steps, if that is due. Call it between two steps."""
        main = self._plans.main
        if main is None or not self._placement.fleet.links or _native.uses_fixed_costs():
            return
        if self._reviews != self._plans.reviews:  # the earlier steps were of another call, or other hosts
            self._reviews, self._tried = self._plans.reviews, {}
            self._measure_anew()
        meter, tried = main.placed.meter, self._tried.get(_layout_of(main.prediction))
        passes_s = [each.passes_s for each in meter.steps][-_FEW_STEPS:]
        if (
            tried
            and len(passes_s) == _FEW_STEPS
            and _script_s(meter.steps) + min(passes_s) > _SLOWDOWN * tried[0]
        ):
            self._measure_anew()
            self.step_before_slowdown, self._tried, meter.count = tried[0], {}, 0
            meter.steps.clear()
        if meter.count >= self._steps_to_measure:
            self._steps_to_measure = next(self._waits, _STEPS_BETWEEN_CORRECTIONS[-1])
            self.step_before_slowdown, meter.count = None, 0
            if self._plans.is_reviewed(main.costs) and not main.placed.streamed:
                self._report.timeline.note_extra_work()
                with contextlib.suppress(Error):  # a worker was lost, or no other plan fits
                    self._correct(main)
        meter.expect_reading(self._steps_to_measure)

    def _correct(self, main: MainPlan) -> None:
        searched, steps = self._searched or main.prediction, list(main.placed.meter.steps)
        with self._placement.staying_current():
            self._fit(main, steps)
        self._tried[_layout_of(main.prediction)] = _step_s(steps), main.prediction
        was_faster = any(seconds < _step_s(steps) for seconds, _ in self._tried.values())
        is_due = self._has_slowed or was_faster or _differs(searched, main.prediction)
        self._searched = main.prediction if is_due else searched
        if not (is_due and self._plans.may_change and self._change_plan(main)):
            self._plans.describe_main()

    def _fit(self, main: MainPlan, steps: Sequence[MeasuredStep]) -> None:
        """Gives the planner the figures of these steps, and the plan its new prediction."""
        planner, cluster = self._placement.planner, self._placement.planner.cluster
        taken = self._placement.ledger.taken_beside(each for layer in main.costs.weights for each in layer)
        calls = statistics.median_low(step.calls for step in steps)
        planner.optimizer = replace(planner.optimizer, calls=calls)
        latest = steps[-_FEW_STEPS:]
        trace = self._placement.fleet.transfers(time.monotonic() - latest[0].start_s)
        is_first, self.transfers = self.transfers is None, (trace, latest)
        slowed = cluster.correct_links(trace)
        plan = planner.predict(main.costs, taken, main.prediction.fields)
        measured = [
            [busy_s[rank] for rank in range(len(plan.busy_s))] for busy_s in (step.busy_s() for step in steps)
        ]
        slowed += cluster.correct_speeds(list(plan.busy_s.values()), measured)
        script_s = planner.predict(main.costs, taken, plan.fields).script_s
        planner.extra_call_s += (_script_s(steps) - script_s) / calls
        main.prediction = planner.predict(main.costs, taken, plan.fields)
        self._has_slowed |= bool(slowed)
        for text in () if is_first else slowed:  # the first fit also corrects the profile
            self._report.say(text)

    def _change_plan(self, main: MainPlan) -> bool:
        """Takes a better plan if that pays. Returns whether the next call must load its program again."""
        present, (gain_s, best) = main.prediction, self.best_plan(main)
        moves = _layout_of(best) != _layout_of(present)
        reloads = moves or any(best.fields.get(key) != present.fields.get(key) for key in _LOADED_KEYS)
        reload_s = present.step_s if self._reload_s is None else self._reload_s
        if gain_s * self._horizon <= best.move_s + reloads * reload_s:
            return False
        if not reloads:
            equal = [1] * present.fields["microbatches"] * main.placed.replicas
            main.placed.fields["microbatch_sizes"] = best.fields.get("microbatch_sizes", equal)
            main.prediction = self._searched = best
            main.placed.meter.steps.clear()
            return False
        self._change = time.monotonic(), best.move_s + best.step_s
        if moves:
            self._placement.ledger.reserved = Counter()
            self._placement.move_to(main.costs, main.keys, best)
            self._measure_anew()
        self._plans.replace_plans()
        self._placement.fleet.epoch += 1
        return True

    def best_plan(self, main: MainPlan) -> tuple[float, SitePlan]:
        """Returns the plan that saves the most of a step, after those seconds.

        Only the gain beyond the present prediction's error counts for a layout that has not run.
        """
        placement, present = self._placement, main.prediction
        step_s, _ = self._tried[_layout_of(present)]

        def planned(like: SitePlan | None) -> SitePlan:
            stages = None if like is None else like.stages()
            return placement.profiled_plan(main.costs, main.keys, stages, present=(present, self._horizon))

        def gain_s(plan: SitePlan) -> float:
            if _layout_of(plan) == _layout_of(present):
                return present.step_s - plan.step_s
            if (tried := self._tried.get(_layout_of(plan))) is not None:
                return step_s - tried[0]
            return min(step_s, present.step_s) - plan.step_s * max(1.0, step_s / present.step_s)

        plans = [planned(present)]
        if placement.may_move_for_speed:
            earlier = [plan for seconds, plan in self._tried.values() if seconds < step_s]
            plans += map(planned, [None, *earlier])
        best = max(plans, key=gain_s)
        return gain_s(best), best


def _script_s(steps: Sequence[MeasuredStep]) -> float:
    """Returns the script's own time. The lower quartile leaves out evaluation, saving and pauses."""
    return sorted(step.seconds - step.passes_s for step in steps)[(len(steps) - 1) // 4]


def _step_s(steps: Sequence[MeasuredStep]) -> float:
    return _script_s(steps) + statistics.median_low(step.passes_s for step in steps)


def _differs(one: SitePlan, other: SitePlan) -> bool:
    pairs = [(one.step_s, other.step_s), *zip(one.busy_s.values(), other.busy_s.values(), strict=True)]
    return any(max(pair) > _NEW_FIGURE * min(pair) for pair in pairs)


def _layout_of(plan: SitePlan) -> object:
    return tuple(plan.groups), tuple(plan.owners)
