"""Made-up measurements of steps correct a plan for made-up hosts."""

import json
from collections import Counter
from contextlib import nullcontext
from dataclasses import replace
from types import SimpleNamespace

import pytest
import torch

from millrace import _native
from millrace._parallel.workers.placed_limit import step_limit
from millrace._parallel.workers.placed_plans import MainPlan
from millrace._parallel.workers.placed_status import PlacedStatus
from millrace._parallel.workers.replanner import Replanner
from millrace._parallel.workers.step_meter import StepMeter
from millrace._remote.cluster import ClusterDevice
from millrace._remote.cluster_model import ClusterModel
from millrace._remote.planning import DevicePlanner, stages_of
from millrace._remote.structure import LayerCosts


@pytest.fixture(autouse=True)
def timed(monkeypatch):
    monkeypatch.setattr(_native, "uses_fixed_costs", lambda: False)


class Hosts:
    """Two equal hosts, and a pipeline through both. A second planner plays the real ones, as `truth`."""

    def __init__(self, bytes_per_s=125e6, output_bytes=1000, keys=None):
        links = None, type("Worker", (), {"member": 1, "is_lost": False})()
        self.devices = [
            ClusterDevice(f"host{n}", torch.device("cpu"), 0, 1, 1e11, 1e11, links[n]) for n in range(2)
        ]
        link = {"bandwidth_bytes_per_s": bytes_per_s, "latency_s": 1e-4}
        cluster = SimpleNamespace(
            script_device=self.devices[0], devices=self.devices, live_devices=self.devices, gpus=[], epoch=0
        )
        cluster.links, cluster.link_between, cluster.shared_machines = links[1:], lambda *_: link, list
        cluster.transfers, cluster.joining_s = self.transfers, 0
        times = dict.fromkeys(("forward_s", "input_gradient_s", "weight_gradient_s"), 0.01)
        layers = [
            {"name": f"l{n}", "output_bytes": output_bytes, "stash_bytes": 0, "parameter_bytes": 10**7}
            | times
            for n in range(12)
        ]
        profile = {"artifact": "profile", "version": 1, "model": "", "samples_per_microbatch": 1}
        weights = [[torch.empty(2_500_000, device="meta", requires_grad=True)] for _ in layers]
        self.costs = LayerCosts(profile | {"layers": layers}, [each["name"] for each in layers], weights, 16)
        self.planner, self.truth = (
            DevicePlanner(cluster, ClusterModel(cluster, {}), json.dumps({"parallel": {}}), "none")
            for _ in range(2)
        )
        self.keys, self.output_bytes = {"plan": "auto"} | (keys or {"stages": 2}), output_bytes
        self.placement = SimpleNamespace(planner=self.planner, cluster=cluster, profiled=self.costs)
        self.placement.budget = SimpleNamespace(taken_beside=lambda _: {}, reserved=Counter())
        self.placement.hosts, self.placement.may_move_for_speed = (
            SimpleNamespace(staying_current=nullcontext),
            True,
        )
        self.placement.assignment = self.placement
        self.placement.weights = SimpleNamespace(cluster=cluster, is_trained=lambda _: True)
        self.placement.weights.streamed = SimpleNamespace(able_devices=lambda _: [])
        self.placement.move_to = lambda _, __, plan: self.moves.append(self.steps) or self.adopt(plan)
        self.replans, self.may_change, self.steps, self.moves, self.said, self.fits = 0, True, 0, [], [], []
        self.adopt(self.planner.plan(self.costs, {}, self.keys))
        report = SimpleNamespace(say=self.said.append)
        report.timeline = SimpleNamespace(extra_work=0, note_extra_work=lambda: self.fits.append(self.steps))
        self.replanner = Replanner(self.placement, self, report)
        self.status = PlacedStatus(self.placement, self, self.replanner)

    def adopt(self, plan):
        placed = SimpleNamespace(meter=StepMeter(), streamed=False, fields=plan.fields, replicas=1)
        self.main = MainPlan(placed, plan, self.costs, self.keys)

    def is_planned_for(self, _):
        return True

    def describe_main(self):
        pass

    def replace_plans(self):
        self.adopt(
            self.planner.plan(self.costs, {}, self.keys, stages=stages_of(self.main.prediction.fields))
        )

    def transfers(self, _):
        seconds = (
            self.output_bytes / self.truth.cluster_model.link(*self.devices)["bandwidth_bytes_per_s"] + 1e-4
        )
        count = 8 * (len(self.main.prediction.used_devices) > 1)
        transfers = [
            {"from": n % 2, "to": 1 - n % 2, "content": "", "bytes": self.output_bytes}
            | {"start_s": 2 * n * seconds, "end_s": (2 * n + 1) * seconds}
            for n in range(count)
        ]
        totals = {"num_steps": 0, "step_s": 0, "window_s": 0, "complete": True, "ranks": []}
        return json.dumps(
            {"artifact": "trace", "version": 1, "source": "measured", "transfers": transfers} | totals
        )

    def train(self, count, slowness=(1, 1), link_slowness=1, pause_s=0, wait_s=lambda: 0):
        """`wait_s` returns the time in the calls that no host or link explains."""
        self.truth.cluster_model.speed_factors |= {
            device: 1 / each for device, each in zip(self.devices, slowness, strict=True)
        }
        self.truth.cluster_model.link_factors[self.devices[1]] = 1 / link_slowness
        for _ in range(count):
            self.replanner.correct()
            self.real = real = self.truth.predict(self.costs, {}, self.main.prediction.fields)
            passes_s, busy_s = real.step_s - real.script_s + wait_s(), dict(enumerate(real.busy_s.values()))
            step = SimpleNamespace(seconds=passes_s + real.script_s + pause_s, passes_s=passes_s, calls=1)
            step.busy_s, step.start_s = busy_s.copy, 0
            self.replanner.end_step()
            self.main.placed.meter.steps.append(step)
            self.main.placed.meter.count += 1
            self.steps += 1

    @property
    def layers_of_worker(self):
        return self.main.prediction.groups.count((self.devices[1],))


def test_a_slow_host_loses_layers_at_once_if_the_move_is_cheap_and_else_when_it_would_pay():
    fast, slow = Hosts(), Hosts(bytes_per_s=2.5e5)
    for hosts in (fast, slow):
        hosts.train(150, slowness=(1, 3))
        assert hosts.layers_of_worker == 3
        assert hosts.main.prediction.step_s == pytest.approx(hosts.real.step_s, rel=0.02)
    assert fast.moves == [2] and slow.moves[-1] > 64


def test_training_goes_on_while_frozen_weights_travel_to_their_new_host(monkeypatch):
    hosts = Hosts()
    monkeypatch.setattr("millrace._parallel.workers.replanner.prefetch_for", lambda *_: True)
    hosts.placement.cluster.job = SimpleNamespace(is_prefetching=lambda: hosts.steps < 12)
    hosts.placement.wants_replan = lambda _: False
    hosts.train(20, slowness=(1, 3))
    assert hosts.moves == [12] and hosts.fits[:2] == [2, 14]
    assert hosts.layers_of_worker == 3


def test_the_time_of_a_reload_is_not_credited_to_weights_that_had_already_arrived(monkeypatch):
    hosts = Hosts()
    monkeypatch.setattr("millrace._parallel.workers.replanner.prefetch_for", lambda *_: True)
    clock = SimpleNamespace(monotonic=lambda: 30.0 * len(hosts.moves))
    monkeypatch.setattr("millrace._parallel.workers.replanner.time", clock)
    hosts.placement.cluster.job = SimpleNamespace(is_prefetching=lambda: False)
    hosts.placement.wants_replan = lambda _: False
    reloads_s = []
    monkeypatch.setattr(_native.ReplanPolicy, "note_reload", lambda _, seconds: reloads_s.append(seconds))
    hosts.train(4, slowness=(1, 3))
    assert hosts.moves == [3]
    assert reloads_s == [pytest.approx(30 - hosts.main.prediction.step_s)]


def test_a_plan_whose_weights_are_on_their_way_is_dropped_if_the_model_needs_another(monkeypatch):
    hosts = Hosts()
    monkeypatch.setattr("millrace._parallel.workers.replanner.prefetch_for", lambda *_: True)
    hosts.placement.cluster.job = SimpleNamespace(is_prefetching=lambda: hosts.steps < 4)
    hosts.placement.wants_replan = lambda _: hosts.steps == 4
    hosts.train(7, slowness=(1, 3))
    assert not hosts.moves


def test_noise_and_pauses_of_the_script_move_nothing():
    hosts = Hosts()
    first = hosts.main.prediction
    for _ in range(40):
        hosts.train(1, (1, 1.05))
        hosts.train(1, (1, 1.05), pause_s=600)
    assert not hosts.moves and hosts.fits == [2, 8, 72]
    assert hosts.main.prediction.step_s == pytest.approx(first.step_s, rel=0.1)


def test_a_host_that_is_slow_in_half_of_the_steps_keeps_its_layers():
    hosts = Hosts()
    for _ in range(40):
        hosts.train(1, (1, 2))
        hosts.train(1)
    assert not hosts.moves


@pytest.mark.parametrize(("later", "moves"), [(1.5, [6]), (1, [])])
def test_a_small_gain_moves_weights_only_if_later_steps_confirm_it(later, moves):
    hosts = Hosts()
    hosts.train(2, slowness=(1, 1.5))
    hosts.train(20, slowness=(1, later))
    assert hosts.moves == moves and hosts.fits[:2] == [2, 6]


@pytest.mark.parametrize(("bytes_per_s", "moves"), [(125e6, [6]), (3e6, [])])
def test_a_gain_without_a_slowed_host_must_also_repay_the_way_back(bytes_per_s, moves):
    hosts = Hosts(bytes_per_s)
    hosts.train(25, slowness=(1, 1.45))
    assert hosts.moves == moves


def test_a_move_that_has_not_paid_is_undone_for_good():
    hosts = Hosts()
    first = hosts.main.prediction.groups
    hosts.train(100, slowness=(1, 2), wait_s=lambda: 5 * (hosts.main.prediction.groups != first))
    assert hosts.moves == [2, 4]
    assert hosts.main.prediction.groups == first


def test_a_host_that_slows_is_named_and_planned_around_within_five_steps():
    hosts = Hosts()
    hosts.train(20)
    assert "computing limits the step" in hosts.status.conclusion()
    hosts.train(3, slowness=(1, 4))
    assert "has slowed the step" in hosts.status.conclusion()
    hosts.train(2, slowness=(1, 4))
    assert hosts.said == ["host1 has slowed to 25% of its speed"] and hosts.moves == [24]
    assert hosts.layers_of_worker in (2, 3) and "has slowed" not in hosts.status.conclusion()


@pytest.mark.parametrize("slowness", [4, 100, 4000])
def test_a_link_that_slows_is_named_within_five_steps_and_its_bandwidth_found(slowness):
    hosts = Hosts(output_bytes=10_000_000)
    hosts.may_change = False
    hosts.train(20)
    hosts.train(5, link_slowness=slowness)
    assert hosts.said == [f"the links have slowed to {1 / slowness:.0%} of their bandwidth"]
    link = hosts.planner.cluster_model.link(*hosts.devices)
    assert link["bandwidth_bytes_per_s"] == pytest.approx(125e6 / slowness, rel=0.01)
    assert hosts.main.prediction.step_s == pytest.approx(hosts.real.step_s, rel=0.02)
    assert "host1's link limits the step" in hosts.status.conclusion()


def test_waits_that_no_transfer_explains_count_against_no_link():
    hosts = Hosts(output_bytes=5_000_000)
    hosts.train(10)
    hosts.train(10, wait_s=lambda: 20)
    assert list(hosts.planner.cluster_model.link_factors.values()) == pytest.approx([1, 1])
    assert not hosts.moves and not hosts.said
    assert "unexplained waits" in step_limit(hosts.placement, hosts.main, hosts.real.step_s + 20)


@pytest.mark.parametrize(("calls", "delays"), [(1, True), (8, True), (8, False), (40, False)])
def test_overlapping_calls_are_predicted_no_faster_than_their_link(calls, delays):
    hosts = Hosts(bytes_per_s := 1e6, output_bytes=(output_bytes := 1_000_000))
    planner, (script_device, worker) = hosts.planner, hosts.devices
    planner.delays, planner.optimizer = delays, replace(planner.optimizer, calls=calls)
    # Both ends are with the script, so an activation and a gradient cross the link in each direction.
    stages = planner.stages(hosts.costs.names, [(script_device,), *[(worker,)] * 10, (script_device,)])
    plan = planner.plan(replace(hosts.costs, can_sum_calls=True), {}, {}, stages=stages)
    assert plan.step_s >= calls * 2 * hosts.costs.batch * output_bytes / bytes_per_s


def test_moving_over_a_link_that_has_slowed_is_priced_at_its_present_speed():
    hosts, times = Hosts(output_bytes=5_000_000), []
    hosts.may_change = False
    for slowness in (1, 20):
        hosts.train(10, link_slowness=slowness)
        alone = hosts.planner.stages(hosts.costs.names, [hosts.devices[:1]] * 12)
        present = hosts.main.prediction, 30
        times.append(hosts.planner.plan(hosts.costs, {}, {}, stages=alone, present=present).move_s)
    assert times[0] > 0 and times[1] == pytest.approx(20 * times[0], rel=0.01)
