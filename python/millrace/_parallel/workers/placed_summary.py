"""Describes a placed model's plan: where its layers are, the memory of each site, and what limits it."""

import itertools
from collections.abc import Iterator, Mapping

from ..._remote.fleet import Site
from ..._remote.placement import Placement
from ..._remote.planning import SitePlan
from ..._wording import byte_count, counted
from ..reporting.report import span

_FULL_PIPELINE = 0.75  # the share of the time in which equal stages compute


def spans_of(placement: Placement) -> list[tuple[Site, str]]:
    """Returns each run of layers with its site."""
    spans = []
    for site, run in itertools.groupby(placement.weights.layer_names, lambda pair: pair[0]):
        # A layer that starts outside any submodule, as a loss does, is called "model".
        names = [name for _, name in run if name != "model"]
        spans.append((site, span(names or ["operators between submodules"])))
    return spans


def summary_rows(
    placement: Placement, plan: SitePlan, samples: int, keys: Mapping[str, object]
) -> list[tuple[str, str]]:
    spans, rows = spans_of(placement), []
    for site in plan.needed_bytes:
        layers = " and ".join(text for own, text in spans if own is site) or "no layers"
        text = "; ".join([f"{site.name}: {layers}", *_figures_of(placement, plan, site)])
        rows.append(("host" if placement.fleet.links else "device", text))
    notes = (*_memory_notes(placement, plan, keys), *_speed_notes(placement, plan, samples))
    return rows + [("note", note) for note in notes]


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


def _speed_notes(placement: Placement, plan: SitePlan, samples: int) -> list[str]:
    notes, stages = [], len(set(plan.sites))
    if any(plan.streamed) and stages > 1:
        notes.append("a streamed layer runs all microbatches at once, so the stages mostly take turns")
    elif samples / (samples + stages - 1) < _FULL_PIPELINE:
        notes.append(
            f"a batch of {counted(samples, 'sample')} is too small to fill the pipeline, so the "
            f"stages mostly wait for each other; use at least {4 * (stages - 1)} per call"
        )
    if placement.weights.keeps_trained and placement.fleet.links:
        notes.append("the trained weights stay with the script, so training goes on if a worker is lost")
    elif placement.is_copying_slow:
        notes.append(
            "the trained weights live on the workers, because sending them would slow each step; "
            'train={"trained_weights": "script"} keeps them here, so that training survives a lost worker'
        )
    return notes
