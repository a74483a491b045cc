"""How the layers of a made-up profile are divided among equal hosts."""

import itertools
import json
from types import SimpleNamespace

import torch

from millrace._remote.cluster import ClusterDevice
from millrace._remote.cluster_model import ClusterModel
from millrace._remote.planning import DevicePlanner
from millrace._remote.structure import LayerCosts


def layer(name, seconds, megabytes):
    times = dict.fromkeys(("forward_s", "input_gradient_s", "weight_gradient_s"), seconds)
    sizes = {"output_bytes": 160_000, "stash_bytes": 2_000_000, "parameter_bytes": megabytes * 10**6}
    sizes["largest_weight_bytes"] = sizes["parameter_bytes"]
    return {"name": name} | times | sizes


def plan_for(memory_bytes, batch=4, head_s=0.03, parallel=None):
    devices = [
        ClusterDevice(f"host{n}", torch.device("cpu"), 0, 1, memory_bytes, 1e11, None) for n in range(4)
    ]
    link = {"bandwidth_bytes_per_s": 125e6, "latency_s": 1e-4}
    cluster = SimpleNamespace(
        script_device=devices[0],
        devices=devices,
        live_devices=devices,
        links=[],
        gpus=[],
        link_between=lambda *_: link,
    )
    cluster.shared_machines = list
    layers = [layer("embedding", 0.001, 164), *(layer(f"block{n}", 0.02, 76) for n in range(24))]
    layers.append(layer("head", head_s, 0))
    profile = {"artifact": "profile", "version": 1, "model": "", "samples_per_microbatch": 1}
    names = [each["name"] for each in layers]
    costs = LayerCosts(profile | {"layers": layers}, names, [[] for _ in layers], batch)
    config = {"parallel": {"boundary_codec": "top-k", "boundary_ratio": 100} if parallel else {}, "train": {}}
    codec = (parallel or {}).get("boundary_codec", "none")
    return DevicePlanner(cluster, ClusterModel(cluster, parallel or {}), json.dumps(config), codec).plan(
        costs, {}, {}
    )


def test_a_plan_makes_room_for_the_optimizers_temporaries():
    fastest = plan_for(1e11)
    limit = max(fastest.needed_bytes.values())
    relieved = plan_for(limit)
    assert min(relieved.temporary_bytes.values()) == 2 * 76e6
    assert (
        max(needed + relieved.temporary_bytes[device] for device, needed in relieved.needed_bytes.items())
        <= limit
    )


def test_a_cluster_file_keeps_fast_neighbours_together_and_gives_each_link_its_ratio(tmp_path):
    fast = [{"from": one, "to": one + 2, "bandwidth_bytes_per_s": 25e6} for one in (0, 1)]
    cluster_file = tmp_path / "cluster.json"
    cluster_file.write_text(
        json.dumps({"level": [{"size": 4, "bandwidth_bytes_per_s": 2.5e6}], "link": fast})
    )
    plan = plan_for(1e11, parallel={"cluster": str(cluster_file), "boundary_codec": "ada-top-k"})
    devices = [device for (device,) in plan.groups]
    assert [device.name for device, _ in itertools.groupby(devices)] == [f"host{n}" for n in (0, 2, 1, 3, 0)]
    pairs = zip(itertools.pairwise(devices), plan.link_ratios[1:], strict=True)
    assert [ratio for (before, device), ratio in pairs if device is not before] == [10, 100, 10, 100]
