"""Predicts what a placed model would gain from faster links, or from one step of delay."""

import copy
from collections.abc import Mapping

from ..._remote.cluster import ClusterDevice
from ..._remote.planning import DevicePlan, DevicePlanner, names_layout, stages_of, without_layout
from ..._remote.structure import LayerCosts
from ..._script.config import DELAYED_SCHEDULE

_WORTH_SAYING = 1.2  # the least speedup that is reported


def with_fast_links(planner: DevicePlanner) -> DevicePlanner:
    """Returns a planner for which messages take almost no time."""
    changed = copy.copy(planner)
    changed.cluster_model = copy.copy(planner.cluster_model)
    changed.cluster_model.has_free_links = True
    return changed


def _has_left_out_workers(plan: DevicePlan, keys: Mapping[str, object]) -> bool:
    """Whether the planner was free to use the worker processes, and has used none."""
    workers = {device for device in plan.busy_s if device.link}
    return bool(workers) and workers.isdisjoint(plan.used_devices) and not names_layout(keys)


def _pays(planner: DevicePlanner, plan: DevicePlan, other: DevicePlan) -> bool:
    uses_workers = any(device.link for device in other.used_devices)
    return uses_workers and not planner.shortage(other) and plan.step_s >= _WORTH_SAYING * other.step_s


def gain_of_fast_links(
    planner: DevicePlanner,
    costs: LayerCosts,
    plan: DevicePlan,
    taken: Mapping[ClusterDevice, float],
    keys: Mapping[str, object],
) -> list[str]:
    """Returns a note if only their links keep the other hosts out of the plan."""
    if not _has_left_out_workers(plan, keys):
        return []
    linked = with_fast_links(planner).plan(costs, taken, keys)
    if not _pays(planner, plan, linked):
        return []
    gain = plan.step_s / linked.step_s
    return [f"the links limit the step, and keep the other hosts out; with fast ones, {gain:.1f}x as fast"]


def gain_of_delay(
    planner: DevicePlanner,
    costs: LayerCosts,
    plan: DevicePlan,
    taken: Mapping[ClusterDevice, float],
    keys: Mapping[str, object],
) -> list[str]:
    """Returns a note if one step of delay would gain much. The planner never chooses that."""
    uses_workers = any(device.link for device in plan.used_devices)
    if planner.delays or not costs.can_sum_calls or not (uses_workers or _has_left_out_workers(plan, keys)):
        return []
    delaying = copy.copy(planner)
    delaying.delays = True
    delayed = delaying.plan(
        costs, taken, without_layout(keys), stages=stages_of(plan.fields) if uses_workers else None
    )
    if not _pays(planner, plan, delayed):
        return []
    keys_text, gain = f'parallel={{"schedule": "{DELAYED_SCHEDULE}"}}', plan.step_s / delayed.step_s
    return [f"{keys_text} would be {gain:.1f}x as fast, but applies each gradient one step late"]
