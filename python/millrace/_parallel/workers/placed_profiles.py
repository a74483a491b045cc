"""Profiles the calls of a placed model, and describes them to the planner."""

import json
import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from ... import _native
from ..._convert import cache
from ..._convert.calls.graphs import CallGraphs
from ..._convert.ir import half
from ..._convert.ir.model_format import Manifest, graphs_of, tensors_read
from ..._convert.module.elsewhere import with_examples
from ..._errors import Error, is_process_loss
from ..._remote.cluster import Cluster, ClusterDevice
from ..._remote.device_choice import size_of
from ..._remote.operands import operands_at
from ..._remote.structure import LayerCosts
from ..._script.devices import moved
from .placed_inputs import InputReaders

_LARGE_BYTES = 16 << 10
_LAYER_COPIES = (
    8  # of its weights that a profile holds, with gradients, the optimizer's state and temporaries
)
_ACTIVATION_BYTES = 1 << 30

CallProfile = tuple[dict[str, Any], list[tuple[str, str, str, int]]]  # with the tied weights


def profile_of(
    graphs: CallGraphs,
    inputs: Sequence[Tensor],
    weights: Mapping[str, Tensor],
    cluster: Cluster,
    runner_config: str,
    threads: int,
    is_whole: bool,
    meanwhile: Callable[[], None],
) -> CallProfile:
    """Returns the layers' times on the script's device, for a part of the batch unless it ``is_whole``.

    It calls ``meanwhile`` once, if possible while a worker measures them.
    """
    batch = len(inputs[0])
    samples = batch if is_whole else min(batch, max(2, batch // (4 * len(cluster.devices))))
    tensors = {name: each.detach().contiguous() for name, each in with_examples(dict(weights)).items()}
    config, example = json.loads(runner_config), moved(list(inputs), "cpu")
    script_device, key = cluster.script_device, None
    config["train"]["device"] = (
        str(script_device.torch_device)
        if script_device.torch_device.type == "cuda"
        else script_device.torch_device.type
    )
    if script_device.torch_device.type == "cpu" and not _native.uses_fixed_costs():
        speed = round(math.log2(script_device.flops_per_s))  # which tells processors and quotas apart
        settings = [samples, threads, config, speed, sorted(_native.pass_switches()[0])]
        key = cache.digest(
            [cache.converter_digest(), graphs.native, [each.shape for each in example], settings]
        )
    profile = cache.load(key) if key else None
    is_stored, worker = profile is not None, _profiling_worker(cluster, graphs, tensors) if key else None
    if not is_stored and worker:
        _start_profile(cluster, worker, graphs, tensors, example, samples, config)
    try:
        ties = _native.tied_weights(graphs.native, tensors)
        meanwhile()
    finally:
        if not is_stored and worker:
            profile = _finished_profile(cluster, worker)
    if profile is None:
        text = _native.profile_call(
            graphs.native, tensors, example, samples, threads, script_device.flops_per_s, json.dumps(config)
        )
        profile = json.loads(text)
    if key and not is_stored:
        cache.store(key, profile)
    return profile, ties


def _profiling_worker(
    cluster: Cluster, graphs: CallGraphs, tensors: Mapping[str, Tensor]
) -> ClusterDevice | None:
    """Returns the fastest CPU with room for any layer, unless the script's is faster."""
    largest = max(
        sum(size_of(tensors[name]) for name in names) for names in tensors_of_layers(graphs.manifest)
    )
    workers = (
        device
        for device in cluster.live_devices
        if device.link
        and device.torch_device.type == "cpu"
        and device.flops_per_s >= cluster.script_device.flops_per_s
        if device.memory_bytes
        >= min(cluster.script_device.memory_bytes / 2, _LAYER_COPIES * largest + _ACTIVATION_BYTES)
    )
    return max(workers, key=lambda device: device.flops_per_s, default=None)


def _start_profile(
    cluster: Cluster,
    device: ClusterDevice,
    graphs: CallGraphs,
    tensors: Mapping[str, Tensor],
    inputs: Sequence[Tensor],
    samples: int,
    config: object,
) -> None:
    """Sends few bytes: no large weight, and of a large floating-point input only the first row."""
    assert device.link is not None
    sent = {  # large tensors of bytes are the codes of quantized weights
        name: each
        for name, each in tensors.items()
        if type(each) is Tensor
        and (size_of(each) < _LARGE_BYTES or not (each.is_floating_point() or each.dtype == torch.uint8))
    }
    rows = [
        each[:1].clone().expand_as(each)
        if each.is_floating_point() and size_of(each) >= _LARGE_BYTES
        else each
        for each in inputs
    ]
    if device.link.may_have_failed:  # an operator's error must not pass for the profile's
        cluster.ask(device.link)
    operands = operands_at(cluster, device, [*sent.values(), *rows], keeps=False)
    refs, (text, differentiated) = [each.ref for each in operands], graphs.native
    command: dict[str, object] = {
        "do": "profile",
        "differentiated": differentiated,
        "config": json.dumps(config),
    }
    command |= {"tensors": dict(zip(sent, refs, strict=False)), "inputs": refs[len(sent) :]}
    device.link.queue(command | {"samples": samples, "flops_per_s": device.flops_per_s}, text.encode())
    cluster.start_asking(device.link)


def _finished_profile(cluster: Cluster, device: ClusterDevice) -> dict[str, Any] | None:
    """Returns None if the layers have failed there, as they may with made-up weights."""
    assert device.link is not None
    try:
        (text,) = cluster.reply(device.link).answers
    except Exception as error:
        if isinstance(error, Error) and is_process_loss(error):
            raise
        return None
    profile: dict[str, Any] = json.loads(text)
    for layer in profile["layers"]:
        for key in (key for key in layer if key.endswith("_s")):
            layer[key] *= device.flops_per_s / cluster.script_device.flops_per_s
    return profile


def tensors_of_layers(manifest: Manifest) -> list[set[str]]:
    return [
        {*layer["parameters"], *layer["buffers"]}.union(*map(tensors_read, graphs_of(layer)))
        for layer in manifest["layers"]
    ]


def costs_of(
    graphs: CallGraphs,
    profile: CallProfile,
    layers: list[list[Tensor]],
    inputs: Sequence[Tensor],
    of_call: Mapping[str, Any],
) -> LayerCosts:
    (document, ties), samples = profile, len(inputs[0])
    most_replicas = 1 if graphs.manifest["whole_batch"] else samples
    if graphs.mixes_samples:  # replicas share their statistics only with one microbatch each
        most_replicas = min(most_replicas, samples // 2 if of_call.get("microbatches") == 1 else 1)
    output_bytes = document["layers"][-1]["output_bytes"] * samples // document["samples_per_microbatch"]
    return LayerCosts(
        document,
        [layer["name"] for layer in graphs.manifest["layers"]],
        layers,
        samples,
        ties,
        dtype=half.compute_dtype(graphs.trace) or torch.float32,
        inputs=InputReaders(graphs).costs(inputs),
        output_bytes=output_bytes,
        most_replicas=max(1, most_replicas),
        mixes_samples=graphs.mixes_samples,
        can_sum_calls=not graphs.trace.differentiated and not half.has_float16(graphs.trace),
    )
