"""Corrects a placement's predictions by its measured steps, and decides whether another plan pays.

A profile takes a moment, on one host. Steps show each site's speed, the script's own time, and what messages
cost. The weights move once the time that has been lost so far would have paid for the move.
"""

import math
import statistics
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace

from ..._remote.cluster import LARGEST_OVERHEAD_FACTOR
from ..._remote.fleet import Site
from ..._remote.placement import Placement
from ..._remote.planning import SitePlan
from ..._remote.sites import size_of
from ..._remote.structure import LayerCosts
from .step_meter import MeasuredStep

_NOISE = 1.1  # the factor within which sites count as equally mispredicted
_LEAST_TRANSFER_SHARE = 0.02  # of a step, below which it says nothing about messages
_LEAST_TRANSFER_FACTOR = 0.25
_SLOWED_LINK_FACTOR = 1e6  # the largest transfer factor after a slowdown
_OVERESTIMATE, _BISECTIONS = 1.25, 9  # a fit that exceeds the measured step by this factor is refined
_SLOWDOWN = 1.5  # the factor from which the last fit no longer explains the steps
_WORTH_MOVING = 0.92  # of the present step's time
_STEPS_TO_LOAD = 0.5  # about the time in which the sites load another program


class Corrections:
    """``steps`` counts those under the present layout."""

    def __init__(self, placement: Placement) -> None:
        self.steps = 0
        self._placement, self._planner = placement, placement.planner
        self._error = 1.0  # the measured over the predicted step, which the fit could not explain
        self._tried: dict[object, tuple[float, SitePlan]] = {}  # each layout's latest step and plan
        self._doubts_links = False  # after a slowdown, the bandwidths from the start may no longer hold

    def fit(self, costs: LayerCosts, plan: SitePlan, steps: Sequence[MeasuredStep]) -> SitePlan:
        """Changes the planner's figures so that it predicts these steps. Returns the new prediction."""
        planner = self._planner
        taken = self._placement.ledger.taken_beside(each for layer in costs.weights for each in layer)
        calls = statistics.median_low(step.calls for step in steps)
        planner.optimizer = replace(planner.optimizer, calls=calls)
        script_s, step_s = _script_s(steps), _step_s(steps)

        def predicted() -> SitePlan:
            return planner.predict(costs, taken, plan.fields)

        self._fit_speeds(predicted(), steps)
        planner.extra_call_s += (script_s - predicted().script_s) / calls
        has_slowed = self.step_before_slowdown(plan, steps) is not None
        self._doubts_links |= has_slowed
        fitted = self._fit_transfers(predicted, step_s, has_slowed)
        self._error, self._tried[_layout_of(plan)] = step_s / fitted.step_s, (step_s, fitted)
        return fitted

    def step_before_slowdown(self, plan: SitePlan, steps: Sequence[MeasuredStep]) -> float | None:
        """Returns the step that the plan was last fitted to, if these steps are much slower."""
        tried = self._tried.get(_layout_of(plan))
        return tried[0] if tried and steps and _step_s(steps) > _SLOWDOWN * tried[0] else None

    def forget_layouts(self) -> None:
        """Call it when the measured steps are no longer those of the model's main call."""
        self._tried.clear()

    def _fit_transfers(self, predicted: Callable[[], SitePlan], step_s: float, has_slowed: bool) -> SitePlan:
        """Scales the cost of messages so that the prediction is about ``step_s``, and returns it."""
        cluster = self._planner.cluster

        def with_factor(factor: float) -> SitePlan:
            cluster.transfer_factor = factor
            return predicted()

        low = high = cluster.transfer_factor
        largest = _SLOWED_LINK_FACTOR if self._doubts_links else LARGEST_OVERHEAD_FACTOR
        present_s, without_s = with_factor(low).step_s, with_factor(low / 1000).step_s
        if present_s - without_s > _LEAST_TRANSFER_SHARE * present_s:
            high *= (step_s - without_s) / (present_s - without_s)
        elif has_slowed and step_s > _OVERESTIMATE * present_s:  # neither the hosts nor the script explain it
            high = largest if with_factor(largest).step_s > step_s else low  # the plan may use no link
        high = min(max(high, _LEAST_TRANSFER_FACTOR), largest)
        fitted = with_factor(high)
        # Computing hides short messages, so extrapolating from them can overestimate the factor.
        if present_s < step_s and fitted.step_s > _OVERESTIMATE * step_s:
            for _ in range(_BISECTIONS):
                fitted = with_factor(middle := math.sqrt(low * high))
                low, high = (middle, high) if fitted.step_s < step_s else (low, middle)
        return fitted

    def _fit_speeds(self, plan: SitePlan, steps: Sequence[MeasuredStep]) -> None:
        """The profile's own error is common to all sites, so unused ones get the typical correction."""
        measured = [step.busy_s() for step in steps]
        errors = {  # by step
            site: [each[rank] / predicted_s for each in measured]
            for rank, (site, predicted_s) in enumerate(plan.busy_s.items())
            if predicted_s > _LEAST_TRANSFER_SHARE * max(plan.busy_s.values())
            and all(each.get(rank, 0) > 0 for each in measured)
        }
        typical_by_step = list(map(statistics.median, zip(*errors.values(), strict=True)))
        typical = statistics.median(typical_by_step or [1])
        factors = self._planner.cluster.speed_factors
        for site in factors:
            own = errors.get(site, typical_by_step)
            factors[site] /= statistics.median(own) if _differs_steadily(own, typical_by_step) else typical

    def _expected_s(self, other: SitePlan) -> float:
        """Returns the step of another layout. One that has not run gets a part of the present one's error."""
        if (tried := self._tried.get(_layout_of(other))) is not None:
            return tried[0]
        return other.step_s * math.sqrt(max(1.0, self._error))

    def best_other(self, present: SitePlan, found: SitePlan) -> SitePlan:
        """Returns the planner's proposal, or a layout that has run faster than that is expected to."""
        live = set(self._placement.fleet.live_sites)
        known = [found, *(plan for _, plan in self._tried.values() if set(plan.busy_s) == live)]
        others = (plan for plan in known if _layout_of(plan) != _layout_of(present))
        return min(others, key=self._expected_s, default=present)

    def steps_until_moving(self, costs: LayerCosts, present: SitePlan, best: SitePlan) -> float:
        """Returns after how many further steps the weights should move, or infinity for never."""
        present_s, best_s = present.step_s * self._error, self._expected_s(best)
        if _layout_of(best) == _layout_of(present) or best_s > _WORTH_MOVING * present_s:
            return math.inf
        moving_s = self._moving_s(costs, present, best) + _STEPS_TO_LOAD * present_s
        return moving_s / (present_s - best_s) - self.steps

    def _moving_s(self, costs: LayerCosts, present: SitePlan, best: SitePlan) -> float:
        """Returns the time of sending what the sites lack. All of it passes through the script."""
        sent, home = Counter[Site](), self._placement.fleet.home
        with_state = 1 + self._planner.optimizer.buffers
        layers = zip(costs.weights, present.groups, best.groups, present.owners, best.owners, strict=True)
        for weights, old_group, new_group, old_owner, new_owner in layers:
            trained = sum(size_of(each) for each in weights if each.requires_grad)
            for site in set(new_group) - set(old_group):
                sent[site] += sum(map(size_of, weights)) - trained
            for site in (old_owner, new_owner) if old_owner is not new_owner else ():
                sent[site] += with_state * trained
        slowness = max(1.0, self._planner.cluster.transfer_factor) if self._doubts_links else 1
        return slowness * _seconds_to_send(self._placement, home, sent)


def _script_s(steps: Sequence[MeasuredStep]) -> float:
    """Returns the script's own time. The lower quartile leaves out evaluation, saving and pauses."""
    return sorted(step.seconds - step.passes_s for step in steps)[(len(steps) - 1) // 4]


def _step_s(steps: Sequence[MeasuredStep]) -> float:
    return _script_s(steps) + statistics.median_low(step.passes_s for step in steps)


def _differs_steadily(own: Sequence[float], typical: Sequence[float]) -> bool:
    """Whether a site's error is beyond the noise, in one direction, in at least three steps of four."""
    ratios = sorted(one / other for one, other in zip(own, typical, strict=True))
    quarter = len(ratios) // 4
    return bool(ratios) and (ratios[quarter] > _NOISE or ratios[-1 - quarter] < 1 / _NOISE)


def _seconds_to_send(placement: Placement, home: Site, sent: Mapping[Site, int]) -> float:
    link = placement.planner.cluster.link
    return sum(size / link(home, site)["bandwidth_bytes_per_s"] for site, size in sent.items() if site.link)


def _layout_of(plan: SitePlan) -> object:
    return tuple(plan.groups), plan.keeps_trained
