"""BGL: its caches, ordering and partitioner, against METIS partitions without them."""

import re
from functools import partial

from speed.processes import RunError
from speed.program import Tables

from .harness import Context, Criterion, Experiment, Outcome, Settings, Training

UNCACHED_METIS: Settings = {
    "graph.partitioner": "metis",
    "graph.ordering": "random",
    "graph.cache_policy": "none",
    "graph.host_cache_share": 0,
}


def remote_rows(training: Training) -> int:
    found = re.search(r"graph store: ([\d,]+) feature rows", training.summary)
    if found is None:
        raise RunError("the run did not report on its graph store")
    return int(found[1].replace(",", ""))


def run(context: Context) -> Outcome:
    nodes, steps = context.size(full=(100_000, 200), short=(2_000, 6))
    tables: Tables = {
        "model": {"name": "graphsage", "layers": 2, "width": 64},
        # Few nodes are evaluated, because all their neighbours cross the link.
        "data": {"name": "communities", "nodes": nodes, "train_share": 0.94, "test_share": 0.05},
        "parallel": {"graph": "bgl"},
        "graph": {"store": "partitioned", "fanouts": [10, 5], "cache_share": 0.1, "host_cache_share": 0.2},
        "train": {"batch": 128, "max_steps": steps},
    }
    train = partial(context.linked("100mbit").train, tables)
    runs = context.paired(train, partial(train, UNCACHED_METIS))
    rows = remote_rows(runs.ours[-1]) / remote_rows(runs.baseline[-1])
    return Outcome(
        figure=f"{runs.speedup()} the throughput and {rows:.2f}x the remote rows; "
        f"accuracy {runs.accuracies()}",
        setting=f"GraphSAGE, {nodes:,} nodes in random communities, stored on 2 hosts at 100 Mbit/s, "
        f"caches of 10% and 20%, {steps} steps of Adam",
        gains=runs.ratios(),
        condition_met=runs.within(1),
    )


EXPERIMENT = Experiment(
    paper="BGL",
    claim="on average 20.68x the throughput of other systems in the first preprint",
    kind="real",
    criterion=Criterion(
        "throughput over uncached METIS partitions", paper=20.68, condition="accuracy within 1 point"
    ),
    differences="The paper compares whole systems on GPUs. Our two sides share runtime and loader.",
    run=run,
)
