"""Corrects a placement's predictions by its measured steps, and takes another plan when that pays.

A profile takes a moment, on one host. Steps show each host's speed, each link's, and the script's own time.
The plan changes if the gain repays the change within as many steps again as the present layout has run
(millrace/planner/layout_history.h). A search also exploits the noise of its steps, so later steps must
confirm the gain, unless waiting for them costs more than the change. Frozen weights go to their new hosts
first, while training goes on.
"""

import contextlib
import json
import statistics
import time
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace

from ... import _native
from ..._errors import Error
from ..._formats import PlanFile
from ..._remote.fitting import plan_by_profile
from ..._remote.placement import Placement
from ..._remote.planning import SitePlan, stages_of
from ..._remote.prefetch import prefetch_for
from ..reporting.report import Report
from .placed_plans import MainPlan, PlacedPlans
from .step_meter import MeasuredStep

_FEW_STEPS = 2  # that are measured at first, that show a slowdown, and that are measured after it
_STEPS_BETWEEN_CORRECTIONS = (_FEW_STEPS, 6, 64)  # the last one repeats
_CONFIRMING_STEPS = 4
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
        self._history = _native.LayoutHistory()
        self._change: tuple[float, float] | None = None  # its start and its predicted time, with one step
        self._reload_s: float | None = None  # what the last change took beyond moving the weights
        self._search_s = 0.0  # of the last search; another follows each change
        self._measure_anew()

    def _measure_anew(self) -> None:
        self._steps, self._waits = 0, iter(_STEPS_BETWEEN_CORRECTIONS)  # the first counts those of the layout
        self._steps_to_measure = next(self._waits)
        self._searched: SitePlan | None = None  # the prediction at the last search
        self._has_slowed = False  # so a move that does not pay yet may do so once the horizon has grown
        self._fitted_s: float | None = None  # the step at the last fit
        self._proposed: PlanFile | None = None  # until it is confirmed
        self._next: SitePlan | None = None  # while its frozen weights are on their way
        self.step_before_slowdown = None

    @property
    def _horizon(self) -> int:
        return max(_native.LEAST_HORIZON_STEPS, self._steps)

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
            self._reviews, self._history = self._plans.reviews, _native.LayoutHistory()
            self._measure_anew()
        if self._next is not None and self._placement.wants_review(main.costs.all_weights()):
            self._next = None
        if self._next is not None:  # these steps share the links, and say nothing about the plan
            if not self._placement.fleet.job.is_prefetching():
                with contextlib.suppress(Error):
                    self._load(main, self._next)
            return
        meter, fitted_s = main.placed.meter, self._fitted_s
        passes_s = [each.passes_s for each in meter.steps][-_FEW_STEPS:]
        if (
            fitted_s
            and len(passes_s) == _FEW_STEPS
            and _script_s(meter.steps) + min(passes_s) > _SLOWDOWN * fitted_s
        ):
            self._measure_anew()
            self.step_before_slowdown, self._history, meter.count = fitted_s, _native.LayoutHistory(), 0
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
        with self._placement.hosts.staying_current():
            self._fit(main, steps)
        self._fitted_s, plan = _step_s(steps), json.dumps(main.prediction.fields)
        self._history.note(plan, self._fitted_s)
        proposed, self._proposed = self._proposed, None
        was_faster = bool(json.loads(self._history.faster_than(plan)))
        if proposed is not None:
            self._confirm(main, proposed)
        elif self._has_slowed or was_faster or _differs(searched, main.prediction):
            self._searched = main.prediction
            if self._plans.may_change:
                self._search(main)
        else:
            self._searched = searched
        if self._plans.main is main:
            self._plans.describe_main()

    def _fit(self, main: MainPlan, steps: Sequence[MeasuredStep]) -> None:
        """Gives the planner the figures of these steps, and the plan its new prediction."""
        planner, cluster = self._placement.planner, self._placement.planner.cluster
        taken = self._placement.ledger.taken_beside(main.costs.all_weights())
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

    def _search(self, main: MainPlan) -> None:
        fields = main.prediction.fields
        starts = list[PlanFile | None]([stages_of(fields)])
        if self._placement.may_move_for_speed:
            starts += [None, *map(stages_of, json.loads(self._history.faster_than(json.dumps(fields))))]
        start_s = time.monotonic()
        plans = [self._plan(main, stages) for stages in starts]
        self._search_s = time.monotonic() - start_s
        best = self._best_change(main, plans, self._horizon)
        if best is not None and self._best_change(main, [best], _CONFIRMING_STEPS):
            self._change_plan(main, best)
        elif best is not None:
            self._proposed, self._steps_to_measure = stages_of(best.fields), _CONFIRMING_STEPS
            main.placed.meter.steps.clear()

    def _confirm(self, main: MainPlan, proposed: PlanFile) -> None:
        plans = [self._plan(main, stages) for stages in (stages_of(main.prediction.fields), proposed)]
        if best := self._best_change(main, plans, self._horizon):
            self._change_plan(main, best)

    def _plan(self, main: MainPlan, stages: PlanFile | None) -> SitePlan:
        present = main.prediction, self._horizon
        return plan_by_profile(self._placement.assignment, main.costs, main.keys, stages, present=present)

    def _best_change(self, main: MainPlan, plans: Sequence[SitePlan], steps: int) -> SitePlan | None:
        """Returns the plan that repays its cost best within so many steps, if any does."""
        present = main.prediction
        reload_s = self._search_s + (present.step_s if self._reload_s is None else self._reload_s)
        moves = 1 if self._has_slowed else 2  # a gain without that cause may be noise, and need undoing
        changes = [
            (json.dumps(each.fields), each.step_s, moves * (each.move_s + _reloads(present, each) * reload_s))
            for each in plans
        ]
        index = self._history.best_change(json.dumps(present.fields), present.step_s, changes, steps)
        return None if index is None else plans[index]

    def _change_plan(self, main: MainPlan, best: SitePlan) -> None:
        if not _reloads(main.prediction, best):
            equal = [1] * main.prediction.fields["microbatches"] * main.placed.replicas
            main.placed.fields["microbatch_sizes"] = best.fields.get("microbatch_sizes", equal)
            main.prediction = self._searched = best
            main.placed.meter.steps.clear()
        elif prefetch_for(self._placement.weights, main.costs, best):
            self._next = best
        else:
            self._load(main, best)

    def _load(self, main: MainPlan, plan: SitePlan) -> None:
        """Moves the weights, and makes the next call load its program again."""
        move_s = 0.0 if plan is self._next else plan.move_s  # its frozen weights have already arrived
        self._change, self._next = (time.monotonic(), move_s + plan.step_s), None
        if _layout_of(plan) != _layout_of(main.prediction):
            self._placement.ledger.reserved = Counter()
            self._placement.move_to(main.costs, main.keys, plan)
            self._measure_anew()
        self._plans.replace_plans()
        self._placement.fleet.epoch += 1


def _reloads(present: SitePlan, other: SitePlan) -> bool:
    differs = any(other.fields.get(key) != present.fields.get(key) for key in _LOADED_KEYS)
    return differs or _layout_of(other) != _layout_of(present)


def _script_s(steps: Sequence[MeasuredStep]) -> float:
    """Returns the script's own time. The lower quartile leaves out evaluation, saving and pauses."""
    return sorted(step.seconds - step.passes_s for step in steps)[(len(steps) - 1) // 4]


def _step_s(steps: Sequence[MeasuredStep]) -> float:
    return _script_s(steps) + statistics.median_low(step.passes_s for step in steps)


def _differs(one: SitePlan, other: SitePlan) -> bool:
    pairs = [(one.step_s, other.step_s), *zip(one.busy_s.values(), other.busy_s.values(), strict=True)]
    return any(max(pair) > _NEW_FIGURE * min(pair) for pair in pairs)


def _layout_of(plan: SitePlan) -> object:
    return plan.groups, plan.owners, plan.slice_shares
