"""BGL: its caches, ordering and partitioner, against METIS partitions without them."""

import re
from functools import partial

from runner.processes import RunError
from runner.program import Tables

from .harness import Context, Criterion, Experiment, Outcome, Paired, Settings, Training
from .harness.graphs import mean_accuracies, on_cora

UNCACHED_METIS: Settings = {
    "graph.partitioner": "metis",
    "graph.ordering": "random",
    "graph.cache_policy": "none",
    "graph.host_cache_share": 0,
}
CORA: Settings = {
    "model.width": 16,  # the usual one
    "train.batch": 20,  # its rows fit in the cache
    "train.epochs": 1000,
    "train.eval_every_epochs": 0,
    "train.checkpoint_every_epochs": 0,
}


def remote_rows(training: Training) -> int:
    found = re.search(r"graph store: ([\d,]+) feature rows", training.summary)
    if found is None:
        raise RunError("the run did not report on its graph store")
    return int(found[1].replace(",", ""))


def gains(runs: Paired) -> str:
    rows = sum(map(remote_rows, runs.ours)) / sum(map(remote_rows, runs.baseline))
    return f"{runs.speedup()} the throughput and {rows:.2f}x the remote rows"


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
    link = context.linked("100mbit")
    cora = on_cora(link, tables, CORA, {**CORA, **UNCACHED_METIS})
    larger = link.paired(partial(link.train, tables), partial(link.train, tables, UNCACHED_METIS))
    return Outcome(
        figure=f"on Cora, {gains(cora)}, with accuracy {mean_accuracies(cora)}; on a larger random graph, "
        f"{gains(larger)}",
        setting=f"GraphSAGE, stored on 2 hosts at 100 Mbit/s, caches of 10% and 20%, {steps} steps of Adam; "
        f"Cora's public split, batch 20, {len(cora.ours)} seeds; {nodes:,} nodes in random communities",
        gains=cora.ratios(),
        condition_met=cora.within(1),
    )


EXPERIMENT = Experiment(
    paper="BGL",
    claim="on average 20.68x the throughput of other systems in the first preprint",
    kind="real",
    criterion=Criterion(
        "throughput on Cora over uncached METIS partitions", paper=20.68, condition="accuracy within 1 point"
    ),
    differences="The paper compares whole systems on GPUs. Our two sides share runtime and loader.",
    run=run,
)
