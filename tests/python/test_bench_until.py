"""How bench/time_to_accuracy.py counts steps, tunes and publishes. test_bench_until_slow.py trains."""

import itertools
import math
import statistics
import sys
from collections import Counter
from dataclasses import replace
from pathlib import Path

import pytest

sys.path.insert(0, str(Path(__file__).parents[2] / "bench"))

from experiments.harness.page import load_published
from experiments.harness.rows import run_experiment
from runner.processes import RunError
from until import design
from until.counting import steps_to_target, tune
from until.design import Curve, Setup, Side, System
from until.published import published, times_table
from until.results import Results
from until.studies import STUDIES
from until.turns import choose_batch, take_turn

PLAIN = Curve("plain", 0.1)
ALONE, DDP, ACROSS = (
    Side(system, "", PLAIN, (8, 32)) for system in (System.ONE_PROCESS, System.DDP, System.ACROSS_HOSTS)
)
HOSTS = design.Testbed(4, 100, (ALONE, DDP, ACROSS))
SAMPLES = {"untested_samples": 160, "eval_samples": 160, "max_samples": 3200}
STUDY = replace(STUDIES["vgg16"], metric="loss", target=1.0, testbeds=(HOSTS,), **SAMPLES)
SETUP = Setup("", False, DDP, hosts=4, batch=8, lr=1)


def run_of(losses):
    points = [{"step": step, "loss": loss} for step, loss in losses.items()]
    return {"first_losses": [3.0, 2.0], "points": points}


def example(large_loss=1.0):
    runs = {
        "8": [run_of({steps: 1.0}) for steps in (100, 200, 50)],
        "32": [run_of({steps: large_loss}) for steps in (40, 20, 50)],
    }
    chosen = {ALONE: (8, [1, 1, 1]), DDP: (32, [2, 2, 2]), ACROSS: (8, [2, 0.25, 1])}
    times = {
        side.name: {"batch": batch, "turns": [{"step_s": s} for s in step_s], "first_losses": [3.0, 2.0]}
        for side, (batch, step_s) in chosen.items()
    }
    return Results(STUDY, {"curves": {"plain": {"runs": runs, "tuning": runs}}, "times": {HOSTS.name: times}})


class ModelledHosts:
    def __init__(self, needed_steps=None, step_s=None):
        self._needed_steps, self._step_s = needed_steps, step_s
        self.trained, self.closed, self.is_limited = Counter(), [], False

    def limit(self):
        self.is_limited = True

    def lift_limits(self):
        self.is_limited = False

    def train(self, setup, steps):
        self.trained[setup.variant or setup.lr] += steps
        return [3.0] * steps

    def evaluate(self, setup):
        return {
            "loss": self._needed_steps[setup.variant or setup.lr] / self.trained[setup.variant or setup.lr]
        }

    def ask(self, setup, method, steps=0):
        if method == "close":
            return self.closed.append(setup.batch)
        assert self.is_limited
        return [{"times_s": [0, *itertools.accumulate(self._step_s[setup.batch][:steps])]}, {"times_s": [0]}]


def test_steps_are_interpolated_at_the_first_crossing():
    assert steps_to_target(STUDY, run_of({20: 2, 40: 1.5, 60: 0.5, 80: 1.5})) == 50
    assert steps_to_target(STUDY, run_of({20: 0.5})) == 20
    assert steps_to_target(STUDY, run_of({20: 2, 40: 1.1})) == math.inf


@pytest.mark.parametrize(
    ("needed", "best", "trained"),
    [
        ({1: 60, 2: 40, 4: 200}, 2, [60, 40, 40]),
        ({1: 60, 2: 80, 0.5: 100}, 1, [60, 60, 60]),
        ({1: math.nan, 2: math.nan, 0.5: math.nan, 0.25: 40, 0.125: 80}, 0.25, [20, 20, 20, 40, 40]),
    ],
)
def test_the_best_rate_lies_between_two_that_were_given_up(needed, best, trained):
    hosts = ModelledHosts(needed)
    assert tune(STUDY, hosts, SETUP)[0]["lr"] == best
    assert hosts.trained == dict(zip(needed, trained, strict=True))


def test_variants_are_tried_at_the_best_rate():
    setup = replace(SETUP, side=replace(DDP, curve=Curve("", 1, ("a", "b"))))
    best = tune(STUDY, ModelledHosts({1: 80, 2: 60, 4: 200, "a": 40, "b": 60}), setup)[0]
    assert (best["lr"], best["variant"]) == (2, "a")


def test_a_side_keeps_the_batch_that_reaches_the_target_soonest():
    hosts = ModelledHosts(step_s={8: [9, 1, 1], 16: [9, 1.5, 1.5], 64: [0, 4, 4]})
    steps = {8: 100, 16: 50, 32: 50, 64: 30}
    best, record = choose_batch(hosts, {replace(SETUP, batch=batch): steps[batch] for batch in steps})
    assert (best.batch, hosts.closed) == (16, [8, 64])
    assert record["screened_step_s"] == {"8": 1, "16": 1.5, "64": 4}


def test_a_turn_leaves_out_the_filling_and_draining_of_a_pipeline():
    side = Side(System.TRAINER, "", PLAIN, (8,), has_flush=False, untimed_steps=2)
    hosts = ModelledHosts(step_s={8: [9, 9, 1, 3, 0, 0]})
    hosts.limit()
    assert take_turn(hosts, replace(SETUP, side=side)) == {"step_s": 2}


def test_a_speedup_is_the_median_of_pairs_even_below_one():
    assert example().gains(HOSTS, ACROSS, DDP) == [0.4, 0.8, 2]
    assert "| DDP | 32: 80.0 s |" in times_table(example())
    assert "8: 50.0 s, 0.80 (0.40 to 2.00)" in times_table(example())


def test_a_missed_target_never_wins():
    results = example(large_loss=1.1)
    assert results.best_baseline(HOSTS) == ALONE
    assert results.gains(HOSTS, DDP, ALONE) == [0, 0, 0]
    assert results.gains(HOSTS, ALONE, DDP) == [2, 1, 4]  # over the limit of 100 steps


@pytest.mark.parametrize("loss", [2.01, math.nan])
def test_a_side_must_have_the_first_losses_of_its_curve(loss):
    results = example()
    results.record(HOSTS, DDP)["first_losses"] = [3.0, loss]
    with pytest.raises(RunError, match="DDP has the losses"):
        results.check_first_losses()


@pytest.mark.parametrize("name", STUDIES)
def test_a_published_study_has_five_pairs_on_four_and_eight_hosts(name):
    results = published(name)
    assert {testbed.hosts for testbed in results.study.testbeds} == {4, 8}
    for testbed in results.study.testbeds:
        for side in testbed.sides:
            assert len(results.seconds(testbed, side)) == 5
            assert design.TUNING_SEED not in {run["seed"] for run in results.runs(testbed, side)}


def test_the_published_vgg16_needs_100_steps():
    results = published("vgg16")
    testbed = results.study.testbeds[0]
    assert statistics.median(results.steps(testbed, results.best_baseline(testbed))) >= 100


@pytest.mark.parametrize("name", ["pipedream", "pipedream_2bw", "theano_mpi", "powersgd", "diloco", "accept"])
def test_a_papers_row_follows_from_the_published_study(name):
    result = run_experiment(name, millrace=None, short=False)
    assert not result.error
    assert result.evidence == {key: load_published()[name][key] for key in result.evidence}
