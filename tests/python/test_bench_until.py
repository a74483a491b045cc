"""How bench/time_to_accuracy.py counts steps, tunes and publishes. test_bench_until_slow.py trains."""

import math
import statistics
import sys
from dataclasses import replace
from pathlib import Path

import pytest

sys.path.insert(0, str(Path(__file__).parents[2] / "bench"))

from speed.processes import RunError
from until.measure import measure_seed, steps_to_target
from until.published import headline, published, times_table
from until.results import Results
from until.studies import LINKS_MBIT, STUDIES, Curve, Side, System

PLAIN, LARGE = Curve("plain", 8, (0.1,)), Curve("large", 32, (0.1,))
ALONE, DDP = Side(System.ONE_PROCESS, PLAIN), Side(System.DDP, PLAIN)
ACCUMULATING = Side(System.DDP, LARGE, tuning="4 batches")
ACROSS, ONE_HOST = Side(System.ACROSS_HOSTS, PLAIN), Side(System.ONE_HOST, PLAIN)
STUDY = replace(
    STUDIES["vgg16"],
    metric="loss",
    target=1.0,
    untested_samples=0,
    groups=((ALONE, DDP, ACCUMULATING, ACROSS, ONE_HOST),),
)


def run_of(losses):
    points = [{"step": step, "loss": loss} for step, loss in losses.items()]
    return {"lr": 0.1, "first_losses": [3.0, 2.0], "points": points}


def example(large_loss=1.0):
    """100 plain steps, or 40 large ones."""
    runs = {"plain": run_of({100: 1.0}), "large": run_of({40: large_loss})}
    curves = {name: {"runs": [run], "rejected": []} for name, run in runs.items()}
    step_s = {100: [1, 4, 2, 1.25, 0.8], 1000: [1, 0.6, 2, 0.5, 0.8]}
    times = [
        {"side": side.name, "mbit": mbit, "step_s": [each, each, 9], "first_losses": [3.0, 2.0]}
        for mbit, own in step_s.items()
        for side, each in zip(STUDY.sides, own, strict=True)
    ]
    return Results(STUDY, {"curves": curves, "times": times})


def test_steps_are_interpolated_at_the_first_crossing():
    assert steps_to_target(STUDY, run_of({20: 2, 40: 1.5, 60: 0.5, 80: 1.5})) == 50
    assert steps_to_target(STUDY, run_of({20: 0.5})) == 20
    assert steps_to_target(STUDY, run_of({20: 2, 40: 1.1})) == math.inf


def test_a_curve_gets_its_best_rate_and_gives_up_on_the_others():
    class Hosts:
        def train(self, setup, steps):
            trained[setup.lr] = trained.get(setup.lr, 0) + steps
            return 1.0, [3.0] * steps

        def evaluate(self, setup):
            return {"loss": {1: 60, 2: 40, 3: 200, 4: math.nan}[setup.lr] / trained[setup.lr]}

        def ask(self, setup, method):
            return [""]

    trained = {}
    curve = measure_seed(STUDY, Hosts(), ALONE, (1, 2, 3, 4), seed=1)
    assert [run["lr"] for run in curve["runs"] + curve["rejected"]] == [2, 1, 3, 4]
    assert trained == {1: 60, 2: 40, 3: 40, 4: 20}


def test_leads_are_over_each_links_best_baseline_even_below_one():
    assert "| DDP | **80.0 s, 1.00x** (4 batches) | 60.0 s, 1.00x |" in times_table(example())
    assert "100 Mbit/s | 80.0 s: DDP (4 batches) | 125 s, 0.64x | 80.0 s, 1.00x: one host |" in headline(
        [example()]
    )
    assert example().gains(ACROSS, DDP, 100) == [3.2]


def test_a_missed_target_never_wins():
    results = example(large_loss=1.1)
    assert results.best_baseline(100) == ALONE
    assert results.gains(ACCUMULATING, ALONE, 100) == [0]


@pytest.mark.parametrize("loss", [2.01, math.nan])
def test_a_side_must_have_the_first_losses_of_its_curve(loss):
    results = example()
    results.raw["times"][1]["first_losses"] = [3.0, loss]
    with pytest.raises(RunError, match="DDP has the losses"):
        results.check_first_losses()


@pytest.mark.parametrize("name", STUDIES)
def test_a_published_study_has_every_link_and_needs_100_steps(name):
    results = published(name)
    assert results.links_mbit == list(LINKS_MBIT)
    assert statistics.median(results.steps(results.study.curves["plain"])) >= 100
