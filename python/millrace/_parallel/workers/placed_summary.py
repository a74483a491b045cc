"""Describes a placed model's plan: where its layers are, the memory of each device, and what limits it."""

import itertools
import statistics
from collections import defaultdict
from collections.abc import Iterator, Mapping

from ... import _native
from ..._remote.cluster import ClusterDevice, Group
from ..._remote.device_choice import size_of
from ..._remote.placement import Placement
from ..._remote.planning import DevicePlan, without_layout
from ..._remote.structure import LayerCosts
from ..._wording import byte_count, counted
from ..reporting.report import span
from .placed_alternatives import gain_of_delay, gain_of_fast_links

_FULL_PIPELINE = 0.75  # the share of the time in which equal stages compute


def spans_of(placement: Placement) -> list[tuple[Group, str]]:
    """Returns each run of layers with its devices."""
    spans = []
    for group, run in itertools.groupby(placement.weights.layer_names, lambda pair: pair[0]):
        # A layer that starts outside any submodule, as a loss does, is called "model".
        names = [name for _, name in run if name != "model"]
        spans.append((group, span(names or ["operators between submodules"])))
    return spans


def layers_at(spans: list[tuple[Group, str]], device: ClusterDevice) -> str:
    return " and ".join(text for group, text in spans if device in group) or "no layers"


def summary_rows(
    placement: Placement, costs: LayerCosts, plan: DevicePlan, keys: Mapping[str, object], predicts: bool
) -> list[tuple[str, str]]:
    """It ``predicts`` the step if this call is what the script's steps consist of."""
    spans, rows = spans_of(placement), []
    kind = "host" if placement.cluster.links else "device"
    for device in plan.needed_bytes:
        figures = [*_share_of(plan, device, costs.batch), *_figures_of(placement, plan, device)]
        rows.append((kind, "; ".join([f"{device.name}: {layers_at(spans, device)}", *figures])))
    rows += [("link", text) for text in _links_of(placement, plan)]
    notes = [*_memory_notes(placement, plan, keys), *_small_hosts(placement, plan, costs)]
    notes += [*_speed_notes(placement, plan, costs), *_sharing_notes(placement), *_survival_notes(placement)]
    if predicts and len(plan.needed_bytes) > 1 and not any(plan.streamed):
        taken = placement.budget.taken_beside(costs.all_weights())
        rows.append(("step", _prediction(placement, costs, plan, taken, keys, kind)))
        notes += gain_of_fast_links(placement.planner, costs, plan, taken, keys)
        notes += gain_of_delay(placement.planner, costs, plan, taken, keys)
    return rows + [("note", note) for note in notes]


def _links_of(placement: Placement, plan: DevicePlan) -> Iterator[str]:
    """Describes the link from the script to each other host. Equal ones share a row."""
    cluster, hosts = placement.cluster, defaultdict[str, dict[str, None]](dict)
    for device in plan.needed_bytes:
        if (host := cluster.names[device.member]) != cluster.names[0]:
            link = placement.planner.cluster_model.link(cluster.script_device, device)
            hosts[_native.format_link(link["bandwidth_bytes_per_s"], link["latency_s"])][host] = None
    return (f"to {', '.join(names)}: {text}" for text, names in hosts.items())


def _small_hosts(placement: Placement, plan: DevicePlan, costs: LayerCosts) -> Iterator[str]:
    """Names the devices that are left out, and have no room to train a typical layer."""
    planner = placement.planner
    copies = 2 + planner.optimizer.buffers  # with the weight and its gradient
    sizes = [
        sum(size_of(each) * (copies if each.requires_grad else 1) for each in layer)
        for layer in costs.weights
    ]
    needed = statistics.median_high(list(filter(None, sizes)) or [0])
    for device in plan.needed_bytes:
        if device not in plan.used_devices and (free := planner.cluster_model.memory_bytes(device)) < needed:
            yield f"{device.name} is left out: a layer needs {byte_count(needed)}; it has {byte_count(free)}"


def _share_of(plan: DevicePlan, device: ClusterDevice, samples: int) -> Iterator[str]:
    """Describes the part of the batch that a replica computes."""
    group = next((group for group in plan.groups if device in group), ())
    if len(group) > 1:
        sizes, each = plan.fields.get("microbatch_sizes"), plan.fields["microbatches"]
        first, is_dealt = group.index(device), not plan.fields["schedule"].endswith("-placed")
        own = slice(first, None, len(group)) if is_dealt else slice(first * each, (first + 1) * each)
        share = sum(sizes[own]) / sum(sizes) if sizes else 1 / len(group)
        yield f"{round(share * samples, 2):,g} of {counted(samples, 'sample')}"


def _shares_a_host(placement: Placement, plan: DevicePlan) -> bool:
    """Whether a host runs several processes, each on a part of its cores."""
    hosts = [placement.cluster.names[member] for member in {device.member for device in plan.needed_bytes}]
    return len(set(hosts)) < len(hosts)


def _prediction(
    placement: Placement,
    costs: LayerCosts,
    plan: DevicePlan,
    taken: Mapping[ClusterDevice, float],
    keys: Mapping[str, object],
    kind: str,
) -> str:
    text, used = f"{plan.step_s:.3g} s predicted", len(plan.used_devices)
    if used == 1:
        return f"{text}; more {kind}s would not shorten it"
    alone_s = plan.alone_s = placement.planner.one_device_s(costs, taken, without_layout(keys))
    if alone_s is None:
        return f"{text}; the model fits no single {kind}"
    one = "one of these processes" if _shares_a_host(placement, plan) else f"one {kind}"
    return f"{text}, which would be {alone_s / plan.step_s:.1f}x as fast as {one}"


def _figures_of(placement: Placement, plan: DevicePlan, device: ClusterDevice) -> Iterator[str]:
    """Describes the device's predicted peak and traffic. A limit that the user gave is for tensors alone."""
    cluster_model, process = placement.planner.cluster_model, sum(device.process)
    tensors, limit = (
        plan.needed_bytes[device] + plan.temporary_bytes[device],
        cluster_model.memory_bytes(device),
    )
    peak = byte_count(tensors + process, is_precise=True)
    if cluster_model.is_memory_measured:
        yield f"{peak} of {byte_count(limit + device.process.anonymous_bytes)}"
    else:
        yield f"{byte_count(tensors)} of {byte_count(limit)}"
    if plan.sent_bytes[device]:  # a plan does not count what Python code between blocks sends
        yield f"sends {byte_count(plan.sent_bytes[device])} per step"
    if process and not cluster_model.is_memory_measured:
        yield f"{peak} with the process itself"


def _memory_notes(placement: Placement, plan: DevicePlan, keys: Mapping[str, object]) -> Iterator[str]:
    """Says what the planner has chosen to save memory."""
    if any(plan.streamed):
        source = "host memory" if placement.cluster.gpus else "their files"
        yield (
            f"{byte_count(placement.weights.streamed.bytes)} of frozen weights, in {sum(plan.streamed)} of "
            f"{len(plan.streamed)} layers, do not fit and are streamed from {source}, twice per call; "
            "a larger batch hides more of that time, and gradient accumulation does not"
        )
    if plan.fields["recompute"] not in ("none", keys.get("recompute")):
        yield "activations are recomputed in the backward pass, to save memory"


def _speed_notes(placement: Placement, plan: DevicePlan, costs: LayerCosts) -> list[str]:
    notes, stages = [], len(set(plan.groups))
    samples = max(1, costs.batch // max(map(len, plan.groups)))
    if any(plan.streamed) and stages > 1:
        notes.append("a streamed layer runs all microbatches at once, so the stages mostly take turns")
    elif plan.fields.get("pending_calls"):
        notes.append("each call's backward pass runs beside the next calls")
    elif samples / (samples + stages - 1) < _FULL_PIPELINE and len(plan.used_devices) == stages:
        notes.append(
            f"a batch of {counted(samples, 'sample')} is too small to fill the pipeline, so the "
            f"stages mostly wait for each other; use at least {4 * (stages - 1)} per call"
        )
    elif plan.fields["microbatches"] == 1 and len(plan.used_devices) == stages > 1:
        notes.append("there is one microbatch, so the stages take turns")
    return notes


def _sharing_notes(placement: Placement) -> Iterator[str]:
    for devices, share in placement.cluster.shared_machines():
        names = ", ".join(device.name for device in devices)
        yield f"{names} share one machine, and have {share:.0%} of their speed when all compute"


def _survival_notes(placement: Placement) -> Iterator[str]:
    """Says where the trained weights are, and what the loss of a worker costs."""
    weights = placement.weights
    if not placement.cluster.links:
        return
    if not any(device.link for device in weights.trained_bytes()):
        yield "the trained weights stay with the script, so training goes on if a worker is lost"
    elif placement.planner.trained_weights == "auto" and weights.are_few_trained():
        yield (
            "the trained weights live on the workers, because sending them would slow each step; "
            'train={"trained_weights": "script"} keeps them here, so that training survives a lost worker'
        )
    else:
        yield (
            "trained weights live on the workers, so losing one ends the script; `millrace run "
            '--max-restarts` restarts it, and train={"trained_weights": "script"} keeps them here'
        )
