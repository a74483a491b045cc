"""GNNPipe: a pipeline over the layers of a deep graph network, against partitioning the graph."""

from .harness import Context, Criterion, Experiment, Outcome
from .harness.graphs import against_partition


def run(context: Context) -> Outcome:
    runs, setting = against_partition(context, "gnnpipe", {"name": "gcnii", "layers": 16, "width": 64})
    saving = runs.baseline[0].sent_bytes / runs.ours[0].sent_bytes
    return Outcome(
        figure=f"{runs.speedup()} the throughput of partition parallelism, which sends {saving:.2f}x the "
        f"bytes; accuracy {runs.accuracies()}",
        setting=f"16 GCNII layers, {setting}",
        gains=runs.ratios(),
        condition_met=runs.within(1),
    )


EXPERIMENT = Experiment(
    paper="GNNPipe",
    claim="up to 2.45x the throughput of graph parallelism (mean 1.58x), which sends up to 22.89x "
    "the bytes (mean 8.69x)",
    kind="real",
    criterion=Criterion(
        "throughput over partition parallelism", paper=1.58, condition="accuracy within 1 point"
    ),
    differences="The paper has real graphs, more partitions and initial epochs without staleness.",
    run=run,
    sound_baseline="METIS partitions in the same runtime, which is the default for graphs",
)
