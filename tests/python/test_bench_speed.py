"""The parts of bench/against_pytorch.py that need no timing."""

import json
import os
import subprocess
import sys
import time
from dataclasses import replace
from pathlib import Path
from unittest import mock

import pytest
import torch
from safetensors.torch import load_file, save_file
from training import FULL

sys.path.insert(0, str(Path(__file__).parents[2] / "bench"))

from runner.allocator import find_tcmalloc
from runner.processes import Processes, RunError, call
from runner.program import default_program
from runner.timing import Length, Run, Training
from speed.costs import balanced_cut
from speed.millrace_runs import check_parameters, describe_layout, trainer_tables
from speed.page import RESULTS, store
from speed.report import render
from speed.results import Comparison, ModelCosts, Results, WorkloadResults, without_folders
from speed.sweep_table import sweep_table
from speed.tasks import make_task, trained_parameters
from speed.workloads import WORKLOADS, write_run_config

PROGRAM = default_program()

SMALL_OPTIONS = {
    "lenet": {},
    "mlp": {"depth": 3, "width": 16},
    "resnet18": {"width": 4},
    "gpt": {"layers": 2, "width": 16, "heads": 2},
    "lstm-lm": {"layers": 2, "width": 16},
}


def small(name):
    workload = WORKLOADS[name]
    shape = [1, 12, 12] if workload.has_images else [8]
    return replace(workload, batch=4, shape=shape, options=workload.options | SMALL_OPTIONS[name])


def millrace(*arguments):
    return subprocess.run([PROGRAM, *arguments], check=True, capture_output=True, text=True, timeout=120)


def load_checkpoint(model, folder):
    """Both models list their parameters, and their running statistics, in the same order."""
    stored = load_file(folder / "tensors.safetensors")
    names = [tensor["name"] for tensor in json.loads((folder / "manifest.json").read_text())["tensors"]]
    statistics = [buffer for name, buffer in model.named_buffers() if "running" in name]
    ordered = sorted(names, key=lambda name: "running" in name)
    for tensor, name in zip(trained_parameters(model) + statistics, ordered, strict=True):
        assert tensor.shape == stored[name].shape, name
        tensor.data = stored[name]


@pytest.mark.parametrize(
    "name", [name for name, workload in WORKLOADS.items() if workload.builtin] if FULL else ["lenet"]
)
def test_a_twin_computes_what_the_builtin_model_does(name, tmp_path):
    workload = small(name)
    settings = ["--set=train.max_steps=1", "--set=train.momentum=0", "--set=train.dtype=float64"]
    summary = millrace("train", write_run_config(workload, tmp_path), "--run-dir=run", *settings)
    task = make_task(workload).double().eval()
    parameters = sum(parameter.numel() for parameter in trained_parameters(task))
    check_parameters(summary.stdout + summary.stderr, parameters)
    with pytest.raises(RunError, match="twin"):
        check_parameters(summary.stdout + summary.stderr, parameters + 1)
    assert describe_layout(json.loads(Path("run/plan.json").read_text())).startswith("replicas 1,")

    load_checkpoint(task.model, Path("run/checkpoints/step-00000001"))
    inputs, _ = task.batch(3)
    inputs = inputs.double() if workload.has_images else inputs
    save_file({"input": inputs}, "inputs.safetensors")
    millrace("predict", "run", "inputs.safetensors", "--out=outputs.safetensors")
    (expected,) = load_file("outputs.safetensors").values()
    torch.testing.assert_close(task.model(inputs), expected, rtol=1e-9, atol=1e-12)


@pytest.mark.parametrize(("seconds", "cut"), [([1, 1, 1, 1], 2), ([1, 1, 9], 2), ([9, 1, 1], 1)])
def test_the_cut_makes_the_slower_stage_fastest(seconds, cut):
    assert balanced_cut(seconds) == cut


def test_whole_cycles_are_timed_without_the_warmup_and_the_pause(monkeypatch):
    ends = iter([1, 60, 70, 71, 74, 75, 78, 500, 502, 508])
    monkeypatch.setattr("runner.timing.time", mock.Mock(perf_counter=ends.__next__))
    processes = mock.Mock(events=lambda: [{"event": "step"}], peak_bytes=lambda: [1])
    processes.total_peak_bytes.side_effect = [900, 400, 400, 500]
    training = Training(processes, batch=8)
    assert training.measure(Length(2, steps=3, cycle=2)) == Run(4, 4, 900, 59, "", False, "", [1], 400, 0, 69)
    assert training.measure(Length(3, steps=1)) == Run(2, 2, 900, 0, "", False, "", [1], 500)


def test_a_missing_allocator_names_its_package(monkeypatch):
    monkeypatch.setattr("ctypes.util.find_library", lambda name: None)
    with pytest.raises(RunError, match="install libtcmalloc-minimal4"):
        find_tcmalloc()


def test_saved_errors_name_no_folder():
    assert without_folders("3 MB/s in a/b (see /home/me/logs/x.log)") == "3 MB/s in a/b (see x.log)"


def test_a_process_returns_its_result_or_the_reason_for_its_failure(tmp_path):
    log = tmp_path / "log"
    assert call(lambda: [1, 2], log, 60) == [1, 2]
    with pytest.raises(RunError, match="ZeroDivisionError"):
        call(lambda: 1 / 0, log, 60)
    with pytest.raises(RunError, match="status 3"):
        call(lambda: os._exit(3), log, 60)
    unknown_key = [PROGRAM, "train", "--json", write_run_config(small("mlp"), tmp_path), "--set=parallel.x=1"]
    with (
        pytest.raises(RunError, match=r"parallel\.x: unknown key"),
        Processes([lambda channel: channel.execute(unknown_key)], log, 60) as processes,
    ):
        next(processes.events())
    with pytest.raises(RunError, match="raise --timeout"):
        call(lambda: time.sleep(600), log, 0.01)


def test_settings_become_the_tables_of_a_trainer():
    settings = ["parallel.workers=2", "parallel.schedule=1f1b", "train.drop_last=true", "parallel.workers=4"]
    expected = {"parallel": {"workers": 4, "schedule": "1f1b"}, "train": {"drop_last": True}}
    assert trainer_tables(settings) == expected


@pytest.fixture
def results():
    ours = [
        Run(300, 9, 500e6, 8, "A", True),
        Run(200, 9, 300e6, 2, "A"),
        Run(240, 9, 400e6, 3, "B"),
        Run(240, 9, 400e6, 4, "B"),
    ]
    theirs = [Run(100, 9, 900e6), Run(200, 9, 900e6), Run(160, 9, 900e6), Run(error="out of memory")]
    screening = {
        "threads": [Run(90, 9, 100e6), Run(130, 9, 100e6)],
        "ddp": [Run(120, 9, 1000e6)],
        "ddp+channels-last": [Run(110, 9, 800e6)],
        "ddp+compile": [Run(error="no compiler")],
    }
    best = Comparison("threads", "millrace", [], "today", ours, theirs)
    workload = WorkloadResults({}, ModelCosts(10, 2e8, 1), "", screening, {"best": best})
    return Results("a machine", [80e9, 100e9], {"lenet": workload})


def test_the_report_pairs_rounds_and_names_failures(results):
    lines = [" ".join(line.split()) for line in render(results, ["lenet", "mlp"]).splitlines()]
    for expected in [
        "| lenet | 240 | 160 | 1.50 (1.00 to 3.00) | - | 3 | threads |",
        "| lenet | A; B | - |",
        "| lenet | 0.2 | 500 | 48% (40% to 60%) | 32% (20% to 40%) |",
        "| lenet | 100 | 800 (8.00) | - | 500 (5.00) | - | - |",
        "| lenet | 8.0 | 3.0 (2.0 to 4.0) | - | - |",
        "| ddp+compile | failed |",
        "- lenet, screening of ddp+compile: no compiler",
        "- lenet, best, threads: out of memory",
    ]:
        assert expected in lines


def test_ratios_are_against_the_setup_that_wins_the_rounds(results):
    best = Comparison("threads", "", [], "", [Run(60)], [Run(5)], "ddp", [Run(10)], [Run(40)])
    results.workloads["mlp"] = replace(results.workloads["lenet"], comparisons={"best": best})
    text = " ".join(render(results, ["lenet", "mlp"]).split())
    assert "| mlp | 60.0 | 10.0 | 6.00 | 4.00 | 1 | ddp |" in text
    assert (
        "Millrace: 3.00 (1.50 to 6.00), 2 of 2 workloads - parallelize: 4.00 (4.00 to 4.00), 1 of 2" in text
    )


def test_saved_results_keep_the_fastest_setup(results, tmp_path):
    results.save(tmp_path / "results.json")
    loaded = Results.load(tmp_path / "results.json")
    assert loaded == results
    assert loaded.workloads["lenet"].fastest_setups(["ddp", "threads", "pipeline"]) == ["threads", "ddp"]
    assert loaded.workloads["lenet"].fastest_setups(["ddp+compile", "pipeline"]) == []


def test_publishing_keeps_other_workloads_only_of_the_same_machine(tmp_path):
    published, file = Results.load(RESULTS["two_cores"]), tmp_path / "results.json"
    for name in ("llava", "sd3"):
        store(replace(published, workloads={name: published.workloads[name]}), file)
    assert list(Results.load(file).workloads) == ["llava", "sd3"]
    store(Results("another machine"), file)
    assert Results.load(file).workloads == {}


def test_one_table_holds_rows_with_and_without_a_prediction():
    results = Results.load(RESULTS["sweep"])
    results.workloads["sd3"] = Results.load(RESULTS["two_cores"]).workloads["sd3"]
    (row,) = (line for line in sweep_table(results).splitlines() if line.startswith("| `sd3`"))
    assert row.endswith("| - |")
