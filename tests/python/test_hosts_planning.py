"""How the layers of a made-up profile are divided among equal hosts."""

from types import SimpleNamespace

import torch

from millrace._remote.fleet import Site
from millrace._remote.planning import SitePlanner
from millrace._remote.structure import LayerCosts


def layer(name, seconds, megabytes):
    times = dict.fromkeys(("forward_s", "input_gradient_s", "weight_gradient_s"), seconds)
    sizes = {"output_bytes": 160_000, "stash_bytes": 2_000_000, "parameter_bytes": megabytes * 10**6}
    return {"name": name} | times | sizes


def plan_for(memory_bytes, batch=4, head_s=0.03):
    sites = [Site(f"host{n}", torch.device("cpu"), 0, 1, memory_bytes, 1e11, None) for n in range(4)]
    link = {"bandwidth_bytes_per_s": 125e6, "latency_s": 1e-4}
    fleet = SimpleNamespace(home=sites[0], sites=sites, live_sites=sites, link_between=lambda *_: link)
    layers = [layer("embedding", 0.001, 164), *(layer(f"block{n}", 0.02, 76) for n in range(24))]
    layers.append(layer("head", head_s, 0))
    profile = {"artifact": "profile", "version": 1, "model": "", "samples_per_microbatch": 1}
    names = [each["name"] for each in layers]
    costs = LayerCosts(profile | {"layers": layers}, names, [[] for _ in layers], batch, "1f1b-placed")
    return SitePlanner(fleet, {}, '{"parallel": {}, "train": {}}').plan(costs, {}, {})


def test_layers_leave_a_rather_full_host_if_that_costs_little_time():
    fastest, relieved = plan_for(1e11), plan_for(5e9)
    assert max(relieved.needed_bytes.values()) < 0.9 * max(fastest.needed_bytes.values())
    assert relieved.step_s <= 1.05 * fastest.step_s
    assert relieved.fields["recompute"] == "none"
