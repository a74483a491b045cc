"""Made-up measurements of steps correct a plan for made-up hosts."""

import json
import math
from dataclasses import replace
from types import SimpleNamespace

import pytest
import torch

from millrace import _native
from millrace._parallel.workers.placed_corrections import Corrections
from millrace._parallel.workers.placed_limit import step_limit
from millrace._parallel.workers.placed_plans import MainPlan, PlacedPlans
from millrace._parallel.workers.placed_status import PlacedStatus
from millrace._parallel.workers.step_meter import StepMeter
from millrace._remote.cluster import FleetCluster
from millrace._remote.fleet import Site
from millrace._remote.planning import SitePlanner
from millrace._remote.structure import LayerCosts


class Hosts:
    """Two equal hosts, and a pipeline through both."""

    def __init__(self, bytes_per_s=125e6, output_bytes=1000):
        links = None, type("Worker", (), {"member": 1, "is_lost": False})()
        self.sites = [Site(f"host{n}", torch.device("cpu"), 0, 1, 1e11, 1e11, links[n]) for n in range(2)]
        link = {"bandwidth_bytes_per_s": bytes_per_s, "latency_s": 1e-4}
        fleet = SimpleNamespace(home=self.sites[0], sites=self.sites, live_sites=self.sites, gpus=[])
        fleet.links, fleet.link_between = links[1:], lambda *_: link
        times = dict.fromkeys(("forward_s", "input_gradient_s", "weight_gradient_s"), 0.01)
        layers = [
            {"name": f"l{n}", "output_bytes": output_bytes, "stash_bytes": 0, "parameter_bytes": 10**7}
            | times
            for n in range(12)
        ]
        profile = {"artifact": "profile", "version": 1, "model": "", "samples_per_microbatch": 1}
        weights = [[torch.empty(2_500_000, device="meta", requires_grad=True)] for _ in layers]
        self.costs = LayerCosts(profile | {"layers": layers}, [each["name"] for each in layers], weights, 16)
        self.planner = SitePlanner(fleet, FleetCluster(fleet, {}), json.dumps({"parallel": {}}), "none")
        ledger = SimpleNamespace(taken_beside=lambda _: {})
        self.placement = SimpleNamespace(planner=self.planner, fleet=fleet, ledger=ledger)
        self.corrections = Corrections(self.placement)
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


@pytest.mark.parametrize(("output_bytes", "slowness"), [(5_000_000, 2), (5_000_000, 5), (600_000, 1.6)])
def test_a_link_that_has_slowed_is_noticed_and_fitted(output_bytes, slowness):
    hosts = Hosts(output_bytes=output_bytes)
    usual, slow = hosts.step(), hosts.step()
    slow.seconds += (slowness - 1) * slow.passes_s
    slow.passes_s *= slowness

    def before(*steps):
        return hosts.corrections.step_before_slowdown(hosts.plan, steps)

    assert before(slow) is None
    hosts.steps_until_moving(usual, usual)
    assert before() is before(usual, usual, slow) is before(hosts.step(pause_s=600), usual) is None
    assert before(usual, slow, slow) == pytest.approx(usual.seconds)
    hosts.steps_until_moving(slow, slow)
    assert hosts.fitted.step_s == pytest.approx(slow.seconds, rel=0.1)
    assert before(slow, slow) is None


@pytest.mark.parametrize("slowness", [100, 4000, 100_000])
def test_a_fast_link_that_becomes_slow_is_named_and_its_bandwidth_found(slowness):
    slowed, always_slow = (Hosts(1e6 * factor, output_bytes=1_000_000) for factor in (slowness, 1))
    slowed.steps_until_moving(slowed.step(), slowed.step())
    always_slow.plan = always_slow.planner.predict(always_slow.costs, {}, slowed.plan.fields)
    step = always_slow.step()
    for _ in range(2):  # a later correction keeps the result
        fitted = slowed.corrections.fit(slowed.costs, slowed.plan, [step] * 2)
        assert fitted.step_s == pytest.approx(step.seconds, rel=0.1)
        assert slowed.planner.cluster.transfer_factor == pytest.approx(slowness, rel=0.2)
    main = SimpleNamespace(prediction=fitted, costs=slowed.costs, keys={"plan": "auto", "stages": 2})
    assert "host1's link limits the step" in step_limit(slowed.placement, main, step.seconds)


def test_a_slowdown_of_a_plan_on_one_host_does_not_count_against_the_links():
    hosts = Hosts()
    hosts.plan = hosts.planner.plan(hosts.costs, {}, {"plan": "auto", "workers": 1})
    usual, slow = (hosts.step(slowness=[1] * len(hosts.plan.busy_s)) for _ in range(2))
    slow.seconds, slow.passes_s = slow.seconds + 3 * slow.passes_s, 4 * slow.passes_s
    for step in (usual, slow):
        hosts.corrections.fit(hosts.costs, hosts.plan, [step] * 2)
    assert hosts.planner.cluster.transfer_factor == 1


@pytest.mark.parametrize(("calls", "delays"), [(1, True), (8, True), (8, False)])
def test_overlapping_calls_are_predicted_no_faster_than_their_link(calls, delays):
    hosts = Hosts(bytes_per_s := 1e6, output_bytes=(output_bytes := 1_000_000))
    planner, (home, worker) = hosts.planner, hosts.sites
    planner.delays, planner.optimizer = delays, replace(planner.optimizer, calls=calls)
    # Both ends are with the script, so an activation and a gradient cross the link in each direction.
    stages = planner.stages(hosts.costs.names, [(home,), *[(worker,)] * 10, (home,)])
    plan = planner.plan(replace(hosts.costs, can_sum_calls=True), {}, {}, stages=stages)
    assert plan.step_s >= calls * 2 * hosts.costs.batch * output_bytes / bytes_per_s


def test_a_slowdown_brings_the_correction_forward_and_shows_in_the_status(monkeypatch):
    monkeypatch.setattr(_native, "uses_fixed_costs", lambda: False)
    hosts = Hosts(output_bytes=5_000_000)
    hosts.placement.reviewed = hosts.costs
    report = SimpleNamespace(timeline=SimpleNamespace(extra_work=0))
    plans = PlacedPlans(SimpleNamespace(parallel={}), hosts.placement, report, None)
    placed = SimpleNamespace(ranks=hosts.sites, meter=StepMeter(), streamed=False)
    plans._main = MainPlan(placed, hosts.plan, hosts.costs, {"plan": "auto", "stages": 2})
    status, steps, corrected = PlacedStatus(hosts.placement, plans), [], []

    def fit(main):
        main.prediction = plans._corrections.fit(main.costs, main.prediction, placed.meter.steps)
        corrected.append(len(steps))

    def train(count, wait_s=0):
        for _ in range(count):
            steps.append(step := hosts.step())
            step.seconds, step.passes_s = step.seconds + wait_s, step.passes_s + wait_s
            placed.meter.steps.append(step)
            placed.meter.count += 1
            plans.correct()

    monkeypatch.setattr(plans, "_correct", fit)
    train(80)
    assert corrected == [2, 10, 74] and "computing limits the step" in status.conclusion()
    train(5, wait_s=4 * hosts.plan.step_s)  # most of the nine latest steps
    assert "has slowed the step" in status.conclusion()
    train(9, wait_s=4 * hosts.plan.step_s)
    assert corrected == [2, 10, 74, 94] and "link" in status.conclusion()
    assert "has slowed the step" not in status.conclusion()


def test_computing_is_not_blamed_for_a_step_far_above_the_prediction():
    hosts = Hosts()
    main = SimpleNamespace(prediction=hosts.plan, costs=hosts.costs, keys={"plan": "auto", "stages": 2})
    assert "computing limits the step" in step_limit(hosts.placement, main, hosts.plan.step_s)
    assert "unexplained waits limit the step" in step_limit(hosts.placement, main, 3 * hosts.plan.step_s)


def test_moving_over_a_link_that_has_slowed_is_priced_at_its_present_speed():
    slowed, always_slow = (Hosts(bytes_per_s, output_bytes=5_000_000) for bytes_per_s in (125e6, 125e6 / 20))
    slowed.steps_until_moving(slowed.step(), slowed.step())
    always_slow.plan = always_slow.planner.predict(always_slow.costs, {}, slowed.plan.fields)
    waits = []
    for hosts in (slowed, always_slow):
        fitted = hosts.corrections.fit(hosts.costs, hosts.plan, [always_slow.step()] * 2)
        alone = hosts.planner.plan(hosts.costs, {}, {"plan": "auto", "workers": 1})
        waits.append(hosts.corrections.steps_until_moving(hosts.costs, fitted, alone))
    assert waits[0] == pytest.approx(waits[1], rel=0.3) and 3 < waits[1] < math.inf
