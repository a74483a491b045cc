"""Corrects a placement's predictions by its measured steps, and takes another plan when that pays.

A profile takes a moment, on one host. Steps show each host's speed, each link's, and the script's own time.
planner/replan_policy.h decides when to correct, to search and to move. Frozen weights go to their
new hosts first, while training goes on.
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
from ..._formats.documents import PlanFile
from ..._remote.fitting import plan_by_profile
from ..._remote.placement import Placement
from ..._remote.planning import DevicePlan, stages_of
from ..._remote.prefetch import prefetch_for
from ..reporting.report import Report
from .placed_plans import MainPlan, PlacedPlans
from .step_meter import MeasuredStep

_FEW_STEPS = 2  # that are measured at first, that show a slowdown, and that are measured after it
_STEPS_BETWEEN_CORRECTIONS = [_FEW_STEPS, 6, 64]
_CONFIRMING_STEPS = 4
_LOADED_KEYS = ("schedule", "microbatches", "recompute", "pending_calls")  # those that a program depends on


class Replanner:
    """``transfers`` is the trace of the last correction, with the steps that it was taken for."""

    def __init__(self, placement: Placement, plans: PlacedPlans, report: Report) -> None:
        self.transfers: tuple[str, Sequence[MeasuredStep]] | None = None
        self.policy = _native.ReplanPolicy(_STEPS_BETWEEN_CORRECTIONS, _CONFIRMING_STEPS)
        self._placement, self._plans, self._report = placement, plans, report
        self._extra_work, self._replans = report.timeline.extra_work, plans.replans
        self._steps = 0  # since the policy last began to measure
        self._change: tuple[float, float] | None = None  # its start and its predicted time, with one step
        self._next: DevicePlan | None = None  # while its frozen weights are on their way

    def end_step(self) -> None:
        """Follows each optimizer step."""
        extra_work, self._extra_work = self._extra_work, self._report.timeline.extra_work
        self._steps += 1
        if (main := self._plans.main) is not None:
            main.placed.meter.end_step(is_typical=extra_work == self._extra_work)
        if self._change is not None:
            (start_s, predicted_s), self._change = self._change, None
            self.policy.note_reload(max(0.0, time.monotonic() - start_s - predicted_s))

    def correct(self) -> None:
        """Corrects a plan across hosts by its measured steps, if that is due. Call it between two steps."""
        main = self._plans.main
        if main is None or not self._placement.cluster.links or _native.uses_fixed_costs():
            return
        if self._replans != self._plans.replans:  # the earlier steps were of another call, or other hosts
            self._replans, self._steps, self._next = self._plans.replans, 0, None
            self.policy.forget()
        if self._next is not None and self._placement.wants_replan(main.costs.all_weights()):
            self._next = None
        if self._next is not None:  # these steps share the links, and say nothing about the plan
            if not self._placement.cluster.job.is_prefetching():
                with contextlib.suppress(Error):
                    self._load(main, self._next)
            return
        meter = main.placed.meter
        passes_s = [each.passes_s for each in meter.steps][-_FEW_STEPS:]
        if len(passes_s) == _FEW_STEPS and self.policy.notice_slowdown(
            _script_s(meter.steps) + min(passes_s)
        ):
            self._steps = meter.count = 0
            meter.steps.clear()
        if meter.count >= self.policy.interval:
            self.policy.next_interval()
            meter.count = 0
            if self._plans.is_planned_for(main.costs) and not main.placed.streamed:
                self._report.timeline.note_extra_work()
                with contextlib.suppress(Error):  # a worker was lost, or no other plan fits
                    self._correct(main)
        meter.expect_reading(self.policy.interval)

    def _correct(self, main: MainPlan) -> None:
        before, steps = _times_of(main.prediction), list(main.placed.meter.steps)
        with self._placement.hosts.staying_current():
            has_slowed = self._fit(main, steps)
        plan = json.dumps(main.prediction.fields)
        self.policy.note_steps(plan, _step_s(steps), has_slowed)
        if self.policy.wants_search(plan, before, _times_of(main.prediction)) and self._plans.may_change:
            self._search(main)
        if self._plans.main is main:
            self._plans.describe_main()

    def _fit(self, main: MainPlan, steps: Sequence[MeasuredStep]) -> bool:
        """Corrects the planner and the prediction. Returns whether a host or link has slowed."""
        planner, cluster_model = self._placement.planner, self._placement.planner.cluster_model
        taken = self._placement.budget.taken_beside(main.costs.all_weights())
        calls = statistics.median_low(step.calls for step in steps)
        planner.optimizer = replace(planner.optimizer, calls=calls)
        latest = steps[-_FEW_STEPS:]
        trace = self._placement.cluster.transfers(time.monotonic() - latest[0].start_s)
        is_first, self.transfers = self.transfers is None, (trace, latest)
        slowed = cluster_model.correct_links(trace)
        plan = planner.predict(main.costs, taken, main.prediction.fields)
        measured = [
            [busy_s[rank] for rank in range(len(plan.busy_s))] for busy_s in (step.busy_s() for step in steps)
        ]
        slowed += cluster_model.correct_speeds(list(plan.busy_s.values()), measured)
        script_s = planner.predict(main.costs, taken, plan.fields).script_s
        planner.extra_call_s += (_script_s(steps) - script_s) / calls
        main.prediction = planner.predict(main.costs, taken, plan.fields)
        for text in () if is_first else slowed:  # the first fit also corrects the profile
            self._report.say(text)
        return bool(slowed)

    def _search(self, main: MainPlan) -> None:
        fields, start_s = main.prediction.fields, time.monotonic()
        starts = list[PlanFile | None]([stages_of(fields)])
        if self._placement.may_move_for_speed:
            starts += [] if self.policy.is_confirming else [None]
            starts += map(stages_of, json.loads(self.policy.plans_to_retry(json.dumps(fields))))
        present = main.prediction, _native.replan_horizon(self._steps)
        assignment = self._placement.assignment
        plans = [plan_by_profile(assignment, main.costs, main.keys, each, present=present) for each in starts]
        if not self.policy.is_confirming:
            self.policy.note_search(time.monotonic() - start_s)
        self._choose(main, plans)

    def _choose(self, main: MainPlan, plans: Sequence[DevicePlan]) -> None:
        present, horizon = main.prediction, _native.replan_horizon(self._steps)
        changes = [
            (json.dumps(each.fields), each.step_s, each.move_s, _reloads(present, each)) for each in plans
        ]
        index = self.policy.choose(json.dumps(present.fields), present.step_s, changes, horizon)
        if index is not None:
            self._change_plan(main, plans[index])
        elif self.policy.has_proposal:  # only later steps may confirm it
            main.placed.meter.steps.clear()

    def _change_plan(self, main: MainPlan, best: DevicePlan) -> None:
        if not _reloads(main.prediction, best):
            equal = [1] * main.prediction.fields["microbatches"] * main.placed.replicas
            main.placed.fields["microbatch_sizes"] = best.fields.get("microbatch_sizes", equal)
            main.prediction = best
            main.placed.meter.steps.clear()
        elif prefetch_for(self._placement.weights, main.costs, best):
            self._next = best
        else:
            self._load(main, best)

    def _load(self, main: MainPlan, plan: DevicePlan) -> None:
        """Moves the weights, and makes the next call load its program again."""
        move_s = 0.0 if plan is self._next else plan.move_s  # its frozen weights have already arrived
        self._change, self._next = (time.monotonic(), move_s + plan.step_s), None
        if _layout_of(plan) != _layout_of(main.prediction):
            self._placement.budget.reserved = Counter()
            self._placement.move_to(main.costs, main.keys, plan)
            self.policy.begin_layout()
            self._steps = 0
        self._plans.replace_plans()
        self._placement.cluster.epoch += 1


def _reloads(present: DevicePlan, other: DevicePlan) -> bool:
    differs = any(other.fields.get(key) != present.fields.get(key) for key in _LOADED_KEYS)
    return differs or _layout_of(other) != _layout_of(present)


def _script_s(steps: Sequence[MeasuredStep]) -> float:
    """Returns the script's own time. The lower quartile leaves out evaluation, saving and pauses."""
    return sorted(step.seconds - step.passes_s for step in steps)[(len(steps) - 1) // 4]


def _step_s(steps: Sequence[MeasuredStep]) -> float:
    return _script_s(steps) + statistics.median_low(step.passes_s for step in steps)


def _times_of(plan: DevicePlan) -> list[float]:
    return [plan.step_s, *plan.busy_s.values()]


def _layout_of(plan: DevicePlan) -> object:
    return plan.groups, plan.owners, plan.slice_shares
