"""The harness of bench/papers. test_bench_papers_slow.py runs its experiments."""

import json
import math
import shutil
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest

BENCH = Path(__file__).parents[2] / "bench"
sys.path.insert(0, str(BENCH))

from experiments.harness import (  # noqa: E402
    Context,
    Criterion,
    Experiment,
    Paired,
    RunError,
    Training,
    page,
    profiles,
)
from experiments.harness.rows import Result, experiment_names, load_experiment  # noqa: E402
from experiments.harness.simulation import Cluster, Simulation  # noqa: E402
from runner.pairs import alternate  # noqa: E402
from runner.program import Millrace, default_program  # noqa: E402

PROGRAM = default_program()
MODULE = """
from .harness import Criterion, Experiment, Outcome
run = lambda context: Outcome({}, "small", [1.5])
EXPERIMENT = Experiment(
    "A paper", "2x", "simulated", Criterion("speed", 2), "a | b", run, chosen_after="the size"
)
"""
FIGURES = {
    "good": "str(context.json('simulate', '--name=gpipe', '--ranks=2', '--microbatches=4')['step_s'])",
    "rejected": "context.json('simulate', '--name=no-such-schedule', '--ranks=2')",
    "unparsable": "(",
}


@pytest.fixture
def papers():
    """Runs a copy of the script whose only experiments are FIGURES."""
    for folder in ["runner", "experiments/harness"]:
        shutil.copytree(BENCH / folder, Path("bench", folder))
    for file in ["papers", "experiments/__init__.py"]:
        shutil.copy(BENCH / file, Path("bench", file))
    for name, figure in FIGURES.items():
        Path(f"bench/experiments/{name}.py").write_text(MODULE.format(figure))
    return lambda *arguments: subprocess.run(
        [sys.executable, "bench/papers", *arguments], capture_output=True, text=True, timeout=120
    )


def test_rows_are_kept_and_a_failure_loses_no_other_row(papers):
    table = Path("build/papers/full/table.md")
    row = r"| good | A paper | 2x | 15.0 | simulated only | Simulated: small | a \| b |"
    assert papers("unparsable", "good").returncode == 1
    assert row in table.read_text()
    assert "- unparsable: SyntaxError" in table.read_text()
    assert "Not run yet\n\n- rejected\n" in table.read_text()

    process = papers("--missing")
    assert process.returncode == 1 and "good (" not in process.stderr
    assert row in table.read_text()
    failure = table.read_text().partition("- rejected: millrace simulate: ")[2].splitlines()[0]
    assert "no-such-schedule" in failure

    before = table.read_text()
    assert papers("--short", "good").returncode == 0
    assert table.read_text() == before


def test_publishing_takes_neither_failed_nor_older_results(papers):
    file, kept = Path("docs/papers.md"), Path("build/papers/full/good.json")
    file.parent.mkdir()
    file.write_text("# Title\n\n<!-- generated: experiments -->\n<!-- end -->\n")
    index = Path("docs/methods.md")
    rows = "| **A paper**: a title | works | {} |\n| **A paper II** | works | yes | - |\n"
    index.write_text(rows.format("no | -"))
    readme, line = Path("README.md"), "- Verdicts: <!-- generated: verdicts -->{}<!-- end -->.\n"
    readme.write_text(line.format("9 reproduced"))
    papers("good", "rejected")
    assert papers("--publish", "--short").returncode == 2
    assert papers("--publish").returncode == 0
    result, text = Result.load(kept), file.read_text()
    assert text.startswith("# Title\n") and result.machine in text
    assert "| A paper (`good`) | 2x | 15.0 | simulated | simulated only |" in text
    assert "small. Gain: speed (paper: 2x).\n  a | b Chosen after seeing results: the size." in text
    assert "## Not run yet\n\n- `rejected`\n" in text
    assert index.read_text() == rows.format("no | simulated only")
    assert readme.read_text() == line.format("1 simulated only")

    replace(result, date="2000-01-01").save(kept)
    file.write_text(text.replace("| 15.0 |", "| 16.0 |"))
    stored = Path("bench/experiments/results.json")
    stored.write_text(stored.read_text().replace("simulated only", "reproduced"))
    assert papers("--publish").returncode == 0
    assert file.read_text() == text


def test_the_index_is_current():
    published = page.load_published()
    index = page.INDEX.read_text()
    assert index == page.generate_index(index, published), "run bench/papers --publish"
    assert list(published) == experiment_names(), "run bench/papers --missing, and publish"


def test_no_criterion_changed_after_its_run():
    for name, result in page.load_published().items():
        experiment = load_experiment(name)
        assert (result["kind"], result["criterion"]) == (experiment.kind, str(experiment.criterion)), name
        assert result["verdict"] == experiment.judge(result["gains"], result["condition_met"]), name


def test_every_paper_of_the_two_families_has_an_experiment_and_most_are_real():
    families = page.INDEX.read_text().partition("## Other sources")[0]
    kinds = [
        each.kind for each in map(load_experiment, experiment_names()) if f"| **{each.paper}**" in families
    ]
    assert len(kinds) == families.count("\n| **")
    assert kinds.count("real") >= 25


def fair_experiment(paper):
    criterion = Criterion("speed", paper, "equal accuracy")
    return Experiment("A paper", "3x", "real", criterion, "", print, sound_baseline="it is tuned")


@pytest.mark.parametrize(
    ("paper", "gains", "condition_met", "verdict"),
    [
        (3, [1.1, 2.61, 2.7], True, "reproduced"),
        (3, [2.5, 2.59, 9], True, "same direction"),
        (None, [9], True, "same direction"),
        (3, [3], False, "not reproduced"),
        (3, [1, 3, 3], True, "not reproduced"),
        (1.01, [1.01], True, "not reproduced"),
    ],
)
def test_verdicts(paper, gains, condition_met, verdict):
    assert fair_experiment(paper).judge(gains, condition_met) == verdict


@pytest.mark.parametrize(
    ("flaw", "verdict"),
    [
        ({"kind": "simulated"}, "simulated only"),
        ({"kind": "emulated"}, "simulated only"),
        ({"variant": "another update"}, "variant only"),
        ({"two_models": True}, "speed only"),
        ({"sound_baseline": ""}, "same direction"),
    ],
)
def test_only_a_fair_real_run_is_reproduced_and_a_miss_stays_a_miss(flaw, verdict):
    experiment = replace(fair_experiment(3), **flaw)
    assert experiment.judge([100], True) == verdict
    assert experiment.judge([100], False) == experiment.judge([1], True) == "not reproduced"


@pytest.mark.parametrize(
    ("gains", "condition_met"), [([], True), ([math.nan], True), ([math.inf], True), ([2], None)]
)
def test_an_incomplete_outcome_gets_no_verdict(gains, condition_met):
    with pytest.raises(RunError):
        fair_experiment(2).judge(gains, condition_met)


def test_a_kept_figure_without_a_verdict_is_run_again(papers):
    kept = Path("build/papers/full/good.json")
    kept.parent.mkdir(parents=True)
    kept.write_text(json.dumps({"date": "2000-01-01", "seconds": 1, "cells": {"ours": "2x"}, "error": ""}))
    assert papers("--missing", "good").returncode == 0
    assert Result.load(kept).evidence["gains"] == [1.5]


@pytest.mark.parametrize(
    ("argument", "remedy"), [("god", "choose from good, "), ("--program=no-such-program", "$MILLRACE")]
)
def test_bad_arguments_name_a_remedy(papers, argument, remedy):
    process = papers(argument)
    assert process.returncode == 2 and remedy in process.stderr


def test_each_experiment_describes_another_paper():
    names = experiment_names()
    assert "pipedream" in names and "harness" not in names
    assert len({load_experiment(name).paper for name in names}) == len(names)


def test_pairs_alternate_and_give_the_median_ratio():
    times = iter([1, 2, 6, 2, 1, 4])
    seconds = alternate({"ours": lambda: next(times), "baseline": lambda: next(times)}, 3)
    assert seconds == {"ours": [1, 2, 1], "baseline": [2, 6, 4]}
    runs = {side: [Training(Path(), str(each)) for each in values] for side, values in seconds.items()}
    assert Paired(**runs).speedup(lambda run: float(run.summary)) == "3.00x (2.00 to 4.00)"


def test_simulations_follow_the_closed_forms(tmp_path):
    context = Context(Millrace(PROGRAM, tmp_path, 60), tmp_path, short=True)
    layers = [profiles.Layer(f"layer{index}", parameters=1000, flops=1, outputs=0) for index in range(4)]
    model = Simulation(context, profiles.profile(layers, 1, 1), Cluster(1, 4, host_bytes_per_s=1000))
    assert model.pipeline_s("1f1b", 8) == pytest.approx((8 + 3) * 3, rel=1e-4)  # the rest is latency
