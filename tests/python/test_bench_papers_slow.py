"""The short form of every experiment of bench/papers, and the simulated figures of docs/papers.md."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

BENCH = Path(__file__).parents[2] / "bench"
sys.path.insert(0, str(BENCH))

from experiments.harness.page import load_published  # noqa: E402
from experiments.harness.rows import NEEDS_ROOT, Result, experiment_names, load_experiment, run_experiment  # noqa: E402
from runner.program import Millrace, default_program  # noqa: E402

PROGRAM = default_program()
SIMULATED = [name for name in experiment_names() if load_experiment(name).kind == "simulated"]

pytestmark = pytest.mark.usefixtures("measured_costs")


@pytest.mark.parametrize("name", experiment_names())
def test_the_short_form_gives_a_row(name):
    command = [sys.executable, BENCH / "papers", "--short", "--folder=out", name]
    process = subprocess.run(command, capture_output=True, text=True, timeout=900)
    if NEEDS_ROOT in process.stderr:
        pytest.skip(NEEDS_ROOT)
    assert process.returncode == 0, process.stderr
    figure = Result.load(Path(f"out/short/{name}.json")).cells["ours"]
    assert re.search(r"\d", figure) and not re.search(r"\b(nan|inf)x?\b", figure)
    assert f"| {name} |" in Path("out/short/table.md").read_text()


def without_accuracy(figure):
    return figure.partition("; accuracy with")[0]


@pytest.mark.parametrize("name", SIMULATED)
def test_a_simulation_gives_its_published_figure(name, tmp_path):
    # Accuracies take long and depend on the machine. The short form of spikepipe shortens only those.
    result = run_experiment(name, Millrace(PROGRAM, tmp_path, 600), short=name == "spikepipe")
    assert not result.error
    found, published = result.evidence, load_published()[name]
    assert found["gains"] == pytest.approx(published["gains"], rel=1e-9)
    assert found["verdict"] == published["verdict"]
    assert without_accuracy(found["figure"]) == without_accuracy(published["figure"])
