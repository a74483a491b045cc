"""examples/spikepipe.toml at a small size, and `millrace bench spikepipe`."""

import json
import math
from collections import Counter
from pathlib import Path
from statistics import mean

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


def task_cycles(positions, inputs, outputs, window):
    """A layer's forward, error and weight-gradient products at batch 32, on an array of 32 x 32."""
    rows = 32 * positions
    products = [
        (rows, outputs, inputs * window),
        (rows, inputs, outputs * window),
        (inputs * window, outputs, rows),
    ]
    return [math.ceil(m / 32) * math.ceil(n / 32) * (k + 62) for m, n, k in products]


def test_the_periods_of_the_small_network_follow_from_its_shapes():
    # The two inner layers run for four time steps.
    shapes = [(28 * 28, 1, 8, 9), (4 * 14 * 14, 8, 16, 9), (4, 16 * 7 * 7, 128, 1), (1, 128, 10, 1)]
    tasks = [task_cycles(*shape) for shape in shapes]
    tasks[0][1] = 0  # the images need no gradient
    answer = simulate("accelerator.processors=8")
    assert answer["mean_speedup"] == pytest.approx(mean(row["speedup"] for row in answer["mappings"]))
    (row,) = (row for row in answer["mappings"] if row["network"] == "small")
    # With this many processors, the largest indivisible piece of work decides.
    assert row["whole_layers"]["period_cycles"] == max(map(sum, tasks))
    loads = Counter()
    for layer, cycles in zip(row["spikepipe"]["layers"], tasks, strict=True):
        for key, count in zip(["stage", "error_processor", "weight_gradient_processor"], cycles, strict=True):
            loads[layer[key]] += count
    assert row["spikepipe"]["period_cycles"] == max(loads.values())
    # The error task of conv2 must share a processor with its own or conv1's forward task.
    shortest = tasks[1][1] + min(tasks[0][0], tasks[1][0])
    assert row["speedup"] == pytest.approx(max(map(sum, tasks)) / shortest)


@pytest.mark.parametrize("limit", [0.01, 0.005])
def test_a_limit_on_extra_traffic_is_kept(limit):
    answer = simulate(f"accelerator.extra_traffic={limit}")
    assert answer["mean_speedup"] > 1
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
