"""examples/spikepipe.toml at a small size, and `millrace bench spikepipe`."""

import json
from pathlib import Path

import pytest
from runs import events, finish, saved_steps, start, train

EXAMPLE = Path(__file__).parents[3] / "examples/spikepipe.toml"
SYNTHETIC = 'name = "synthetic"\nsamples = 48\ntest_samples = 8\nheight = 8\nwidth = 8'
SMALL = ["train.batch=8", "model.hidden=16"]


@pytest.fixture(autouse=True)
def example(in_empty_folder):
    Path("run.toml").write_text(EXAMPLE.read_text().replace('name = "fashion-mnist"', SYNTHETIC))


def test_the_example_verifies_trains_resumes_and_reports():
    finish(start("verify", "run.toml", "--steps=6", *(f"--set={setting}" for setting in SMALL)))
    train(*SMALL, "train.epochs=1", "--processes", "2", "--run-dir", "run")
    train(*SMALL, "train.epochs=2", "--resume", "run")
    assert len(events("run", "step")) == 12
    assert saved_steps("run")[-1] == 12
    assert json.loads(Path("run/plan.json").read_text())["schedule"] == "spikepipe"
    assert "spikepipe" in Path("run/report.html").read_text()


def simulate(*settings):
    output = finish(start("bench", "spikepipe", "--json", *(f"--set={setting}" for setting in settings)))
    assert "Simulated, not measured" in output
    answer = json.JSONDecoder().raw_decode(output, output.index("{"))[0]
    assert answer["simulated"]
    return answer


def test_the_simulated_figures_of_the_manual():
    answer = simulate()
    assert round(answer["mean_speedup"], 2) == 2.07
    figures = {
        (row["network"], round(row["speedup"], 2), round(100 * row["extra_traffic"], 1))
        for row in answer["mappings"]
    }
    assert figures == {
        ("small", 1.57, 4.1),
        ("medium", 2.30, 3.5),
        ("medium", 2.73, 3.1),
        ("large", 1.42, 0.6),
        ("large", 1.74, 1.3),
        ("large", 2.03, 1.1),
        ("large", 2.11, 1.4),
        ("large", 2.59, 1.4),
    }


@pytest.mark.parametrize(("limit", "mean"), [(0.01, 1.49), (0.005, 1.16)])
def test_a_limit_on_extra_traffic_costs_speed(limit, mean):
    answer = simulate(f"accelerator.extra_traffic={limit}")
    assert round(answer["mean_speedup"], 2) == mean
    assert all(row["speedup"] >= 1 and row["extra_traffic"] <= limit for row in answer["mappings"])


def test_the_benchmark_maps_a_run_and_rejects_bad_input():
    command = ["bench", "spikepipe", "run.toml"]
    output = finish(start(*command, "--set=accelerator.processors=1", "--set=model.convolutions=3"))
    assert "conv3" in output
    assert "Mean simulated speedup: 1.00x" in output
    assert "accelerator.rows" in finish(start(*command, "--set=accelerator.rows=0"), status=2)
    assert "0 or more" in finish(start(*command, "--set=accelerator.extra_traffic=-1"), status=2)
    Path("run.toml").write_text(f'[model]\nname = "resnet18"\nwidth = 2\n[data]\n{SYNTHETIC}\n')
    assert "cannot be mapped" in finish(start(*command), status=2)
