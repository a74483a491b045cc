"""Spark framework: its data-parallel and model-parallel modes in two processes, against one worker."""

from functools import partial

from runner.program import Tables

from .harness import Context, Criterion, Experiment, Outcome
from .harness.context import Paired, Settings

DATA_MODE = {"parallel.plan": "data-parallel", "parallel.collective": "tree-aggregate"}
MODEL_MODE = {"parallel.split": "tensor", "parallel.split_parts": 2}


def against_one_worker(context: Context, model: dict[str, object], mode: Settings) -> Paired:
    tables: Tables = {
        "model": model,
        "parallel": {"workers": 1, "threads": 1, "schedule": "1f1b", "microbatches": 1},
        "train": {"batch": context.size(full=256, short=8), "lr": 0.01, "momentum": 0.9},
    }
    steps = context.timed_steps(8)
    return context.paired(
        partial(context.train, tables, {**steps, **mode, "parallel.workers": 2}, "--processes=2"),
        partial(context.train, tables, steps),
    )


def run(context: Context) -> Outcome:
    width = context.size(full=2048, short=64)
    data = against_one_worker(context, {"name": "lenet"}, DATA_MODE)
    model = against_one_worker(context, {"name": "mlp", "depth": 3, "width": width}, MODEL_MODE)
    return Outcome(
        figure=f"{data.speedup()} one worker for data-parallel LeNet; {model.speedup()} for a "
        f"model-parallel MLP of width {width}",
        setting="2 processes on one host, batch 256, momentum 0.9",
        gains=data.ratios(),
    )


EXPERIMENT = Experiment(
    paper="Spark framework",
    claim="up to 11x the speed of one worker for a convolutional network",
    kind="real",
    criterion=Criterion("data-parallel throughput over one worker", paper=11),
    differences="Ours has two workers, and no task scheduling or serialization. The paper's network was "
    "not available.",
    run=run,
    confirmed=False,
)
