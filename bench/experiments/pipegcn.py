"""PipeGCN: halo rows of the previous step, against waiting for the current ones."""

from .harness import Context, Criterion, Experiment, Outcome, Tables
from .harness.graphs import against_partition, mean_accuracies, on_cora

MODEL: dict[str, object] = {"name": "graphsage", "layers": 4, "width": 64}


def run(context: Context) -> Outcome:
    steps = context.size(full=200, short=3)
    tables: Tables = {
        "model": MODEL,
        "data": {"name": "communities", "nodes": 500},
        "train": {"epochs": steps},
    }
    cora = on_cora(
        context.linked("1gbit"), tables, {"parallel.graph": "pipegcn"}, {"parallel.graph": "partition"}
    )
    larger, setting = against_partition(context, "pipegcn", MODEL)
    return Outcome(
        figure=f"on Cora, {cora.speedup()} the throughput of partition parallelism, with accuracy "
        f"{mean_accuracies(cora)}; {larger.speedup()} on a larger random graph",
        setting=f"4 GraphSAGE layers; Cora's public split, {steps} steps, {len(cora.ours)} seeds; {setting}",
        gains=cora.ratios(),
        condition_met=cora.within(0.5),
    )


EXPERIMENT = Experiment(
    paper="PipeGCN",
    claim="1.7x to 28.5x the throughput of other full-graph methods, at the same accuracy",
    kind="real",
    criterion=Criterion(
        "throughput on Cora over partition parallelism", paper=1.7, condition="accuracy within 0.5 points"
    ),
    differences="The paper's upper figures are against other systems. Ours is against the same runtime "
    "without pipelining, where overlap can at most halve a step. Cora is far smaller than the "
    "paper's graphs, so weight gradients are most of its traffic.",
    run=run,
)
