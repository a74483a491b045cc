"""Predicts what a placed model would gain from faster links, or from one step of delay."""

import copy
from collections.abc import Mapping

from ..._remote.fleet import Site
from ..._remote.planning import SitePlan, SitePlanner, names_layout, stages_of, without_layout
from ..._remote.structure import LayerCosts
from ..._script.config import DELAYED_SCHEDULE

_WORTH_SAYING = 1.2  # the least speedup that is reported


def with_fast_links(planner: SitePlanner) -> SitePlanner:
    """Returns a planner for which messages take almost no time."""
    changed = copy.copy(planner)
    changed.cluster = copy.copy(planner.cluster)
    changed.cluster.has_free_links = True
    return changed


def _has_left_out_workers(plan: SitePlan, keys: Mapping[str, object]) -> bool:
    """Whether the planner was free to use the worker processes, and has used none."""
    workers = {site for site in plan.busy_s if site.link}
    return bool(workers) and workers.isdisjoint(plan.used_sites) and not names_layout(keys)


def _pays(planner: SitePlanner, plan: SitePlan, other: SitePlan) -> bool:
    uses_workers = any(site.link for site in other.used_sites)
    return uses_workers and not planner.shortage(other) and plan.step_s >= _WORTH_SAYING * other.step_s


def gain_of_fast_links(
    planner: SitePlanner,
    costs: LayerCosts,
    plan: SitePlan,
    taken: Mapping[Site, float],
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
    planner: SitePlanner,
    costs: LayerCosts,
    plan: SitePlan,
    taken: Mapping[Site, float],
    keys: Mapping[str, object],
) -> list[str]:
    """Returns a note if one step of delay would gain much. The planner never chooses that."""
    uses_workers = any(site.link for site in plan.used_sites)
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
