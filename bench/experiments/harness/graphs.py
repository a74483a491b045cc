"""Compares graph methods on slow links: on Cora, and on larger random graphs."""

import os
from functools import partial
from itertools import count
from pathlib import Path
from statistics import fmean

from runner.processes import RunError
from runner.program import Tables

from .context import Context, Paired, Settings, Training

CORA_SEEDS = 5


def against_partition(context: Context, method: str, model: dict[str, object]) -> tuple[Paired, str]:
    """The runs of a full-graph method on a random graph, and their setting without the model."""
    nodes, steps = context.size(full=(10_000, 30), short=(500, 3))
    tables: Tables = {
        "model": model,
        "data": {"name": "communities", "nodes": nodes, "mixing": 0.15},
        "train": {"epochs": steps},
    }

    def train(name: str) -> Training:
        return context.linked("1gbit").train(tables, {"parallel.graph": name})

    runs = context.paired(partial(train, method), partial(train, "partition"))
    return runs, f"{nodes:,} nodes in random communities, 2 hosts at 1 Gbit/s, {steps} steps of Adam"


def on_cora(link: Context, tables: Tables, ours: Settings, baseline: Settings) -> Paired:
    """One pair of runs per seed. Cora replaces the tables' data, except in the short form."""
    if not link.short:
        tables = tables | {"data": {"name": "graph", "path": _cora_folder()}}
    our_seeds, baseline_seeds = count(1), count(1)
    return link.paired(
        lambda: link.train(tables, {**ours, "train.seed": next(our_seeds)}),
        lambda: link.train(tables, {**baseline, "train.seed": next(baseline_seeds)}),
        link.size(full=CORA_SEEDS, short=1),
    )


def mean_accuracies(runs: Paired) -> str:
    return " against ".join(
        f"{fmean(run.accuracy for run in side):.1%}" for side in (runs.ours, runs.baseline)
    )


def _cora_folder() -> Path:
    graphs = os.environ.get("MILLRACE_GRAPHS")
    if not graphs or not Path(graphs, "cora").is_dir():
        raise RunError("set MILLRACE_GRAPHS to a folder whose cora/ holds Cora in the raw OGB layout")
    return Path(graphs, "cora").absolute()
