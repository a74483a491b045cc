"""How the data-parallel experiments tune rates and compute times, on runs whose results are known."""

import math
import sys
from pathlib import Path

import pytest

sys.path.insert(0, str(Path(__file__).parents[2] / "bench"))

from experiments.harness import Context, RunError, Training, data_parallel
from experiments.harness.accuracy import TUNING_SEED, Accuracies, Study, Trial, crossing_s, speedups
from experiments.harness.data_parallel import mean_step_s

DIVERGED = Trial(0, math.inf)


def study_of(result):
    class Known(Study):
        def trials(self, runs):
            return [result(run) for run in runs]

    return Known(Context(None, Path(), short=False), "", {"train.lr": 1.0}, steps=400)


def test_tuning_finds_each_best_rate_also_from_rates_that_diverge():
    def result(run):
        assert run["train.seed"] == TUNING_SEED
        octaves = math.log2(run["train.lr"] / run["best"])
        return DIVERGED if octaves > 1 else Trial(0.9 - 0.01 * octaves**2, 1)

    rates = [1 / 16, 1, 8]
    tuned = study_of(result).tuned({str(rate): {"best": rate} for rate in rates})
    assert [each["train.lr"] for each in tuned.values()] == rates


def test_tuning_starts_from_a_candidates_own_rate():
    study = study_of(lambda run: Trial(0.9, 1) if run["train.lr"] == 600 else DIVERGED)
    assert study.tuned({"a": {"train.lr": 300}}) == {"a": {"train.lr": 600}}


@pytest.mark.parametrize("fastest", [0, 256 * 1024])
def test_the_baseline_gets_its_fastest_bucket_size_under_its_own_codec(fastest):
    class Known(data_parallel.Testbed):
        def step_s(self, settings):
            assert settings["parallel.codec"] == "fp16"
            return 1 + abs(settings["parallel.bucket_bytes"] - fastest)

    tuned = Known(Context(None, Path(), short=False), {}, 1, "").tuned_bsp({"parallel.codec": "fp16"})
    assert tuned == {"parallel.codec": "fp16", "parallel.bucket_bytes": fastest}


def test_each_candidate_gets_its_own_trials_of_three_seeds():
    study = study_of(lambda run: Trial(run["accuracy"], run["train.seed"]))
    trials = study.repeat({"a": {"accuracy": 0.8}, "b": {"accuracy": 0.815}})
    assert trials["b"] == [Trial(0.815, seed) for seed in (1, 2, 3)]
    assert Accuracies(trials).within(2, "a", "b")
    assert not Accuracies(trials).within(1, "a", "b")


def test_a_diverged_seed_is_reported_and_never_wins():
    accuracies = Accuracies({"a": [Trial(0.9, 1), DIVERGED], "b": [Trial(0.8, 1)] * 2})
    assert str(accuracies) == "a diverged, b 80.0%"
    assert not accuracies.within(1, "a", "b")
    with pytest.raises(RunError, match="baseline a diverged"):
        accuracies.within(1, "b", "a")


def test_the_time_to_a_target_is_exact_for_a_logarithmic_curve():
    def result(run):
        steps = run["train.max_steps"]
        return Trial(0.8 + 0.01 * math.log(steps / run["needs"]), steps * run["train.seed"])

    seconds = study_of(result).seconds_to(0.8, {"a": {"needs": 300}, "b": {"needs": 1601}})
    assert seconds["a"] == pytest.approx([300, 600, 900])
    assert speedups(seconds["b"], seconds["a"]) == [0, 0, 0]
    with pytest.raises(RunError, match="baseline missed"):
        speedups(seconds["a"], seconds["b"])


@pytest.mark.parametrize("before", [[], [DIVERGED]])
def test_a_time_is_not_extrapolated(before):
    assert crossing_s([*before, Trial(0.9, 5)], 0.8) == 5


def test_a_mean_step_counts_rare_exchanges_and_the_slowest_rank_but_not_the_start():
    def rank(*ends):
        return {"events": [{"action": "0STEP0@1", "end_s": end} for end in ends]}

    run = Training(Path(), "")
    run.__dict__["trace"] = {"num_steps": 6, "ranks": [rank(1, 2, 3, 4, 5, 6), rank(9, 20, 21, 22, 23, 32)]}
    assert mean_step_s(run) == 3
