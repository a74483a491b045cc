"""Compares a full-graph method with partition parallelism on a slow link."""

from functools import partial

from speed.program import Tables

from .context import Context, Paired, Training


def against_partition(context: Context, method: str, model: dict[str, object]) -> tuple[Paired, str]:
    """The runs, and their setting without the model."""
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
