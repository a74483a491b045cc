"""Says what limits the step of a placed model, by predicting it without that limit."""

import statistics
from collections import Counter

from ..._errors import Error
from ..._remote.cluster import ClusterDevice
from ..._remote.placement import Placement
from ..._remote.planning import without_layout
from .placed_alternatives import gain_of_fast_links, with_fast_links
from .placed_plans import MainPlan

_LARGE_SHARE = 0.25  # of the step, from which a part limits it
_SLOWER_LINK = 1.5
_BUSIER_HOST = 1.2
_UNEXPLAINED = 1.5  # the measured over the predicted step, from which computing is not blamed


def step_limit(placement: Placement, main: MainPlan, step_s: float) -> str:
    """Returns one clause. Its times are scaled so that the plan takes ``step_s``, as measured."""
    plan, planner = main.prediction, placement.planner
    scale = step_s / plan.step_s
    taken = placement.budget.taken_beside(main.costs.all_weights())
    if notes := gain_of_fast_links(planner, main.costs, plan, taken, main.keys):
        return notes[0]
    unlinked_s = with_fast_links(planner).predict(main.costs, taken, plan.fields).step_s
    busy = {
        device: plan.busy_s[device] * planner.optimizer.calls
        for device in plan.busy_s
        if device in plan.used_devices
    }
    busiest = max(busy, key=busy.__getitem__)
    parts = {
        "links": plan.step_s - unlinked_s,
        "script": plan.script_s,
        "turns": (unlinked_s - plan.script_s - busy[busiest]) * (len(busy) > 1),
    }
    cause = max(parts, key=parts.__getitem__)
    rest = f"{scale * (plan.step_s - parts[cause]):.2g} s"
    if parts[cause] < _LARGE_SHARE * plan.step_s:
        if scale > _UNEXPLAINED:
            return "unexplained waits limit the step; check the links with `millrace doctor --hosts`"
        share = f"{min(1.0, busy[busiest] / plan.step_s):.0%}"
        if len(busy) == 1 or busy[busiest] > _BUSIER_HOST * statistics.median_low(busy.values()):
            return f"{busiest.name}'s computing limits the step, and takes {share} of it"
        return f"computing limits the step, and takes up to {share} of it on each host"
    if cause == "script":
        return f"the script's own work, such as its data and optimizer, limits the step; without it, {rest}"
    if cause == "turns":
        return f"waits between the stages limit the step; without them, {rest}; try a larger batch"
    if (slow := _behind_slow_link(placement, list(busy))) is None:
        return f"the links limit the step; with fast ones, {rest}"
    text = f"{slow.name}'s link limits the step; with a fast one, {rest}"
    without_s = _step_without(placement, main, taken, slow)
    return text if without_s is None else f"{text}; without {slow.name}, {scale * without_s:.2g} s"


def _behind_slow_link(placement: Placement, used: list[ClusterDevice]) -> ClusterDevice | None:
    """Returns the worker whose link is much slower than another worker's, or the only one in use."""
    script_device, link = placement.cluster.script_device, placement.planner.cluster_model.link
    rates = {device: link(script_device, device)["bandwidth_bytes_per_s"] for device in used if device.link}
    slowest = min(rates, key=rates.__getitem__, default=None)
    if slowest is None or len({device.link for device in rates}) == 1:
        return slowest
    return slowest if _SLOWER_LINK * rates[slowest] < max(rates.values()) else None


def _step_without(
    placement: Placement, main: MainPlan, taken: Counter[ClusterDevice], device: ClusterDevice
) -> float | None:
    """Returns the step of the best plan that leaves the device's process out, or None if none fits."""
    planner = placement.planner
    full = {
        each: planner.cluster_model.memory_bytes(each)
        for each in main.prediction.busy_s
        if each.link is device.link
    }
    try:
        plan = planner.plan(main.costs, {**taken, **full}, without_layout(main.keys) | {"plan": "auto"})
    except Error:
        return None
    return None if planner.shortage(plan) or plan.used_devices & full.keys() else plan.step_s
