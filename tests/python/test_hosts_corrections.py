"""Made-up measurements of steps correct a plan for made-up hosts."""

import json
import math
from types import SimpleNamespace

import pytest
import torch

from millrace._parallel.workers.placed_corrections import Corrections
from millrace._remote.cluster import FleetCluster
from millrace._remote.fleet import Site
from millrace._remote.planning import SitePlanner
from millrace._remote.structure import LayerCosts


class Hosts:
    """Two equal hosts, and a pipeline through both."""

    def __init__(self, bytes_per_s=125e6):
        links = None, type("Worker", (), {"member": 1, "is_lost": False})()
        self.sites = [Site(f"host{n}", torch.device("cpu"), 0, 1, 1e11, 1e11, links[n]) for n in range(2)]
        link = {"bandwidth_bytes_per_s": bytes_per_s, "latency_s": 1e-4}
        fleet = SimpleNamespace(home=self.sites[0], sites=self.sites, live_sites=self.sites, gpus=[])
        fleet.links, fleet.link_between = links[1:], lambda *_: link
        times = dict.fromkeys(("forward_s", "input_gradient_s", "weight_gradient_s"), 0.01)
        layers = [
            {"name": f"l{n}", "output_bytes": 1000, "stash_bytes": 0, "parameter_bytes": 10**7} | times
            for n in range(12)
        ]
        profile = {"artifact": "profile", "version": 1, "model": "", "samples_per_microbatch": 1}
        weights = [[torch.empty(2_500_000, device="meta", requires_grad=True)] for _ in layers]
        self.costs = LayerCosts(profile | {"layers": layers}, [each["name"] for each in layers], weights, 16)
        self.planner = SitePlanner(fleet, FleetCluster(fleet, {}), json.dumps({"parallel": {}}), "none")
        ledger = SimpleNamespace(taken_beside=lambda _: {})
        self.corrections = Corrections(SimpleNamespace(planner=self.planner, fleet=fleet, ledger=ledger))
        self.plan = self.best()

    def best(self):
        return self.planner.plan(self.costs, {}, {"plan": "auto", "stages": 2})

    def step(self, slowness=(1, 1), pause_s=0):
        busy_s = dict(enumerate(map(math.prod, zip(self.plan.busy_s.values(), slowness, strict=True))))
        passes_s = max(slowness) * (self.plan.step_s - self.plan.script_s)
        seconds = passes_s + self.plan.script_s + pause_s
        return SimpleNamespace(seconds=seconds, passes_s=passes_s, calls=1, busy_s=lambda: busy_s)

    def steps_until_moving(self, *steps):
        self.fitted = self.corrections.fit(self.costs, self.plan, steps)
        return self.corrections.steps_until_moving(self.costs, self.fitted, self.best())


def test_a_slow_host_loses_layers_once_the_move_would_have_paid():
    waits = []
    for bytes_per_s in (125e6, 1.25e6):
        hosts = Hosts(bytes_per_s)
        step = hosts.step(slowness=(1, 3))
        waits.append(hosts.steps_until_moving(step, step))
        assert hosts.fitted.step_s == pytest.approx(step.seconds, rel=0.1)
        assert hosts.best().groups.count((hosts.sites[1],)) == 3
    assert 0 < waits[0] < 2 and 10 < waits[1] < 30


def test_noise_and_a_pause_of_the_script_move_nothing():
    hosts = Hosts()
    assert hosts.steps_until_moving(hosts.step((1, 1.05)), hosts.step((1, 1.05), pause_s=600)) == math.inf
    assert hosts.fitted.step_s == pytest.approx(hosts.plan.step_s, rel=0.1)


def test_pauses_in_most_steps_change_no_prediction():
    hosts = Hosts()
    hosts.steps_until_moving(*[hosts.step(pause_s=20), hosts.step()] * 4, hosts.step(pause_s=20))
    assert hosts.fitted.step_s == pytest.approx(hosts.plan.step_s, rel=0.02)


def test_a_host_that_is_slow_in_half_of_the_steps_keeps_its_layers():
    hosts = Hosts()
    assert hosts.steps_until_moving(*[hosts.step((1, 2)), hosts.step()] * 4) == math.inf
    assert hosts.best().groups == hosts.plan.groups


def test_a_layout_that_has_run_faster_is_taken_again():
    hosts = Hosts()
    first, step = hosts.plan, hosts.step(slowness=(1, 2))
    hosts.steps_until_moving(step, step)
    hosts.plan = hosts.best()
    step = hosts.step(slowness=(3, 3))
    hosts.steps_until_moving(step, step)
    earlier = hosts.corrections.best_other(hosts.fitted, hosts.best())
    assert earlier.groups == first.groups != hosts.plan.groups
    assert hosts.corrections.steps_until_moving(hosts.costs, hosts.fitted, earlier) < 3
