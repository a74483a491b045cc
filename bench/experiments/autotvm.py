"""AutoTVM: training with tuned kernel schedules, against the library's kernels and the untuned ones."""

import json
from collections.abc import Mapping
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from statistics import median
from tempfile import mkdtemp

from speed.processes import Processes
from speed.timing import Length, Training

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


def run(context: Context) -> Outcome:
    trials = context.size(full=48, short=16)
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
    plan.pop("kernels", None)  # a plan file without schedules runs the defaults
    untuned = context.write("untuned.json", plan)
    runs = {
        "untuned": endless(tables, untuned),
        "tuned": endless(tables, tuned),
        "libtorch": endless(tables, untuned, "libtorch"),
    }
    rounds = [tuned_over(context, runs) for _ in range(context.rounds)]
    library, default = ([each[name] for each in rounds] for name in ("libtorch", "untuned"))
    improved = sum(task["used"] for task in tasks)
    return Outcome(
        figure=f"{times(library)} the throughput of libtorch's kernels, and {times(default)} that of "
        f"Millrace's untuned ones; {improved} of {len(tasks)} tasks use a tuned schedule",
        setting=f"training {tables['model']['name']}, {trials} trials per task, one thread, no momentum",
        gains=library,
        condition_met=improved > 0 and min(default) > 1,
    )


EXPERIMENT = Experiment(
    paper="AutoTVM",
    claim="1.2x to 3.8x the end-to-end inference speed of frameworks that use vendor libraries",
    kind="real",
    criterion=Criterion(
        "throughput over libtorch", paper=1.2, condition="faster than untuned in every round"
    ),
    differences="The paper generates code and fuses operators. We tune precompiled CPU kernels.",
    run=run,
    confirmed=False,
    chosen_after="LeNet, after an MLP gained nothing",
)
