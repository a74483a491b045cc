"""Profiles the calls of a placed model, and describes them to the planner."""

import json
import math
from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from ... import _native
from ..._convert import cache
from ..._convert.calls.graphs import CallGraphs
from ..._convert.ir import half
from ..._convert.module.elsewhere import with_examples
from ..._devices import moved
from ..._remote.fleet import Fleet
from ..._remote.structure import LayerCosts
from .placed_inputs import InputReaders

CallProfile = tuple[dict[str, Any], list[tuple[str, str, str, int]]]  # with the tied weights


def profile_of(
    graphs: CallGraphs,
    inputs: Sequence[Tensor],
    weights: Mapping[str, Tensor],
    fleet: Fleet,
    runner_config: str,
    threads: int,
    is_whole: bool,
) -> CallProfile:
    """Times the layers on the script's device, for a part of the batch unless it ``is_whole``."""
    batch = len(inputs[0])
    samples = batch if is_whole else min(batch, max(2, batch // (4 * len(fleet.sites))))
    tensors = {name: each.detach().contiguous() for name, each in with_examples(dict(weights)).items()}
    config, example = json.loads(runner_config), moved(list(inputs), "cpu")
    home = fleet.home.device
    config["train"]["device"] = str(home) if home.type == "cuda" else home.type
    native, flops_per_s = graphs.native, fleet.home.flops_per_s

    def measure() -> tuple[str, list[tuple[str, str, str, int]]]:
        return _native.profile_call(
            native, tensors, example, samples, threads, flops_per_s, json.dumps(config)
        )

    if home.type == "cpu" and not _native.uses_fixed_costs():
        # The speed tells processors and quotas apart.
        speed = round(math.log2(flops_per_s))
        settings = [samples, threads, config, speed, sorted(_native.pass_switches()[0])]
        key = cache.digest([cache.converter_digest(), native, [each.shape for each in example], settings])
        if (stored := cache.load(key)) is None:
            cache.store(key, stored := measure())
        profile, ties = stored
    else:
        profile, ties = measure()
    return json.loads(profile), list(map(tuple, ties))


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
