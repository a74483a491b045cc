"""PipeGCN: halo rows of the previous step, against waiting for the current ones."""

from .harness import Context, Criterion, Experiment, Outcome
from .harness.graphs import against_partition


def run(context: Context) -> Outcome:
    runs, setting = against_partition(context, "pipegcn", {"name": "graphsage", "layers": 4, "width": 64})
    return Outcome(
        figure=f"{runs.speedup()} the throughput of partition parallelism; accuracy {runs.accuracies()}",
        setting=f"4 GraphSAGE layers, {setting}",
        gains=runs.ratios(),
        condition_met=runs.within(0.5),
    )


EXPERIMENT = Experiment(
    paper="PipeGCN",
    claim="1.7x to 28.5x the throughput of other full-graph methods, at the same accuracy",
    kind="real",
    criterion=Criterion(
        "throughput over partition parallelism", paper=1.7, condition="accuracy within 0.5 points"
    ),
    differences="The paper's upper figures are against other systems. Ours is against the same runtime "
    "without pipelining, where overlap can at most halve a step.",
    run=run,
)
