"""Describes a placed model's plan: where its layers are, the memory of each site, and what limits it."""

import copy
import itertools
from collections.abc import Iterator, Mapping

from ..._remote.fleet import Group, Site
from ..._remote.placement import Placement
from ..._remote.planning import SitePlan, SitePlanner, without_layout
from ..._remote.structure import LayerCosts
from ..._wording import byte_count, counted
from ..layout import DELAYED_SCHEDULE
from ..reporting.report import span

_FULL_PIPELINE = 0.75  # the share of the time in which equal stages compute
_WORTH_DELAYING = 1.2


def spans_of(placement: Placement) -> list[tuple[Group, str]]:
    """Returns each run of layers with its sites."""
    spans = []
    for group, run in itertools.groupby(placement.weights.layer_names, lambda pair: pair[0]):
        # A layer that starts outside any submodule, as a loss does, is called "model".
        names = [name for _, name in run if name != "model"]
        spans.append((group, span(names or ["operators between submodules"])))
    return spans


def summary_rows(
    placement: Placement, costs: LayerCosts, plan: SitePlan, keys: Mapping[str, object], predicts: bool
) -> list[tuple[str, str]]:
    """It ``predicts`` the step if this call is what the script's steps consist of."""
    spans, rows = spans_of(placement), []
    kind = "host" if placement.fleet.links else "device"
    for site in plan.needed_bytes:
        layers = " and ".join(text for group, text in spans if site in group) or "no layers"
        figures = [*_share_of(plan, site, costs.batch), *_figures_of(placement, plan, site)]
        rows.append((kind, "; ".join([f"{site.name}: {layers}", *figures])))
    notes = [*_memory_notes(placement, plan, keys), *_speed_notes(placement, plan, costs)]
    if predicts and len(plan.needed_bytes) > 1 and not any(plan.streamed):
        taken = placement.ledger.taken_beside(each for layer in costs.weights for each in layer)
        rows.append(("step", _prediction(placement.planner, costs, plan, taken, keys, kind)))
        notes += _gain_of_delay(placement.planner, costs, plan, taken, keys)
    return rows + [("note", note) for note in notes]


def _share_of(plan: SitePlan, site: Site, samples: int) -> Iterator[str]:
    """Describes the part of the batch that a replica computes."""
    group = next((group for group in plan.groups if site in group), ())
    if len(group) > 1:
        sizes, each = plan.fields.get("microbatch_sizes"), plan.fields["microbatches"]
        first = group.index(site) * each
        share = sum(sizes[first : first + each]) / sum(sizes) if sizes else 1 / len(group)
        yield f"{share * samples:.3g} of {counted(samples, 'sample')}"


def _prediction(
    planner: SitePlanner,
    costs: LayerCosts,
    plan: SitePlan,
    taken: Mapping[Site, float],
    keys: Mapping[str, object],
    kind: str,
) -> str:
    text, used = f"{plan.step_s:.3g} s predicted", len(plan.used_sites)
    if used == 1:
        return f"{text}; more {kind}s would not shorten it"
    alone_s = planner.one_site_s(costs, taken, without_layout(keys))
    if alone_s is None:
        return f"{text}; the model fits no single {kind}"
    return f"{text}, {alone_s / plan.step_s:.1f}x as fast as one {kind}"


def _gain_of_delay(
    planner: SitePlanner,
    costs: LayerCosts,
    plan: SitePlan,
    taken: Mapping[Site, float],
    keys: Mapping[str, object],
) -> list[str]:
    """Returns a note if one step of delay would gain much. The planner never chooses that."""
    if planner.delays or not costs.can_sum_calls or not any(site.link for site in plan.used_sites):
        return []
    delaying = copy.copy(planner)
    delaying.delays = True
    delayed = delaying.plan(costs, taken, without_layout(keys), stages=plan.stages())
    if planner.shortage(delayed) or plan.step_s < _WORTH_DELAYING * delayed.step_s:
        return []
    keys_text, gain = f'parallel={{"schedule": "{DELAYED_SCHEDULE}"}}', plan.step_s / delayed.step_s
    return [f"{keys_text} would be {gain:.1f}x as fast, but applies each gradient one step late"]


def _figures_of(placement: Placement, plan: SitePlan, site: Site) -> Iterator[str]:
    """Describes the site's predicted peak and traffic. A limit that the user gave is for tensors alone."""
    cluster, process = placement.planner.cluster, sum(site.process)
    tensors, limit = plan.needed_bytes[site] + plan.temporary_bytes[site], cluster.memory_bytes(site)
    peak = byte_count(tensors + process, is_precise=True)
    if cluster.is_memory_measured:
        yield f"{peak} of {byte_count(limit + site.process.anonymous_bytes)}"
    else:
        yield f"{byte_count(tensors)} of {byte_count(limit)}"
    if plan.sent_bytes[site]:  # a plan does not count what Python code between blocks sends
        yield f"sends {byte_count(plan.sent_bytes[site])} per step"
    if process and not cluster.is_memory_measured:
        yield f"{peak} with the process itself"


def _memory_notes(placement: Placement, plan: SitePlan, keys: Mapping[str, object]) -> Iterator[str]:
    """Says what the planner has chosen to save memory."""
    if any(plan.streamed):
        source = "host memory" if placement.fleet.gpus else "their files"
        yield (
            f"{byte_count(placement.weights.streamed.bytes)} of frozen weights, in {sum(plan.streamed)} of "
            f"{len(plan.streamed)} layers, do not fit and are streamed from {source}, twice per call; "
            "a larger batch hides more of that time, and gradient accumulation does not"
        )
    if plan.fields["recompute"] not in ("none", keys.get("recompute")):
        yield "activations are recomputed in the backward pass, to save memory"


def _speed_notes(placement: Placement, plan: SitePlan, costs: LayerCosts) -> list[str]:
    notes, stages = [], len(set(plan.groups))
    samples = max(1, costs.batch // max(map(len, plan.groups)))
    if any(plan.streamed) and stages > 1:
        notes.append("a streamed layer runs all microbatches at once, so the stages mostly take turns")
    elif plan.fields.get("pending_calls"):
        notes.append("each call's backward pass runs beside the next calls")
    elif samples / (samples + stages - 1) < _FULL_PIPELINE and len(plan.used_sites) == stages:
        notes.append(
            f"a batch of {counted(samples, 'sample')} is too small to fill the pipeline, so the "
            f"stages mostly wait for each other; use at least {4 * (stages - 1)} per call"
        )
    if not any(site.link for site in plan.used_sites):
        return notes
    if placement.weights.keeps_trained:
        notes.append("the trained weights stay with the script, so training goes on if a worker is lost")
    elif placement.planner.trained_weights == "auto" and placement.weights.are_few_trained():
        notes.append(
            "the trained weights live on the workers, because sending them would slow each step; "
            'train={"trained_weights": "script"} keeps them here, so that training survives a lost worker'
        )
    return notes
