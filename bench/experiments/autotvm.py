"""AutoTVM: training with tuned and generated kernels, against the untuned ones and the library's."""

import json
from collections.abc import Mapping
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from statistics import median
from tempfile import mkdtemp
from typing import Any

from runner.processes import Processes
from runner.timing import Length, Training

from .harness import Context, Criterion, Experiment, Outcome, Tables, times

TURN = Length(seconds=0.08)


def endless(tables: Tables, plan: Path, kernels: str = "auto") -> Tables:
    train = {"kernels": kernels, "epochs": 1_000_000, "eval_every_epochs": 0, "checkpoint_every_epochs": 0}
    return tables | {"parallel": tables["parallel"] | {"plan": str(plan)}, "train": tables["train"] | train}


def tuned_over(context: Context, runs: Mapping[str, Tables]) -> dict[str, float]:
    """The runs take short turns, because the machine's speed drifts by more than tuning gains."""
    with ExitStack() as stack:
        turns = {}
        for name, tables in runs.items():
            jobs = context.millrace.jobs(tables, Path(mkdtemp(dir=context.scratch)))
            processes = stack.enter_context(Processes(jobs, context.millrace.log, context.millrace.timeout_s))
            turns[name] = partial(Training(processes, tables["train"]["batch"]).measure, TURN)
            turns[name]()  # warms the run up, and pauses it
        # A fixed order, so that no run has two turns in a row and finds the caches warm.
        cycles = [
            {name: turn().samples_per_s for name, turn in turns.items()}
            for _ in range(context.size(full=20, short=1))
        ]
    return {name: median(cycle["tuned"] / cycle[name] for cycle in cycles) for name in runs}


def speedup(task: Mapping[str, Any]) -> float:
    return float(task["default_s"] / task["best"]["time_s"])


def describe_winner(task: Mapping[str, Any]) -> str:
    """A product's rows, columns and depth, or a convolution's batch, input and output channels."""
    sizes = "x".join(map(str, list(task["shape"].values())[:3]))
    form = "generated" if task.get("generated") else "precompiled"
    return f"{task['operator']} {sizes} ({form}, {speedup(task):.2f}x)"


def run(context: Context) -> Outcome:
    trials = context.size(full=48, short=2)
    tables: Tables = {
        "model": {"name": "mlp", "depth": 1} if context.short else {"name": "lenet"},
        "data": {"name": "synthetic", "samples": 24_000, "test_samples": 24},
        "parallel": {"workers": 1, "threads": 1},
        "train": {"batch": 24},
    }
    tuned = context.scratch / "tuned.json"
    tasks = context.json("tune", context.write("run.json", tables), f"--trials={trials}", "-o", tuned)[
        "tasks"
    ]
    plan = json.loads(tuned.read_text())
    plan["kernels"].pop("schedules", None)  # leaves the defaults, with the product kernel that the run chose
    untuned = context.write("untuned.json", plan)
    runs = {
        "untuned": endless(tables, untuned),
        "tuned": endless(tables, tuned),
        "libtorch": endless(tables, untuned, "libtorch"),
    }
    rounds = [tuned_over(context, runs) for _ in range(context.rounds)]
    library, default = ([each[name] for each in rounds] for name in ("libtorch", "untuned"))
    used = [task for task in tasks if task["used"]]
    winners = ", ".join(map(describe_winner, used)) or "none"
    return Outcome(
        figure=f"{times(default)} the throughput of Millrace's untuned kernels, and {times(library)} that of "
        f"libtorch's. Alone, the {len(tasks)} shapes' best kernels have {times(list(map(speedup, tasks)))} "
        f"the untuned speed; {len(used)} are used",
        setting=f"training {tables['model']['name']}, {trials} trials per task, "
        f"{sum(task.get('compiled', 0) for task in tasks)} kernels compiled, one thread, no momentum. "
        f"Winners: {winners}",
        gains=default,
        condition_met=bool(used),
    )


EXPERIMENT = Experiment(
    paper="AutoTVM",
    claim="1.2x to 3.8x the end-to-end inference speed of frameworks that use vendor libraries",
    kind="real",
    criterion=Criterion("throughput over untuned kernels", paper=1.2, condition="a tuned kernel is used"),
    differences="The paper times inference, also fuses operators, and makes thousands of trials.",
    run=run,
    confirmed=False,
    sound_baseline="the kernels that a run uses without tuning",
    chosen_after="LeNet, after an MLP gained nothing",
)
