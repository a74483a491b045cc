"""PowerAI DDL: an all-reduce along the dimensions of a grid, against one flat ring."""

from .harness import Context, Criterion, Experiment, Outcome, times
from .harness.data_parallel import BLOCKING, Testbed

LINK_RATIO = 2


def run(context: Context) -> Outcome:
    # A process per worker, because threads would sum their gradients before either collective starts.
    testbed = Testbed.of(context, LINK_RATIO, hosts=2, workers_per_host=2, processes_per_host=2)
    steps = testbed.paired({**BLOCKING, "parallel.collective": "grid"}, BLOCKING)
    return Outcome(
        figure=f"{times(steps.gains())} the throughput of a ring, {steps.over(testbed.compute_s)} of "
        "training without a network",
        setting=f"{testbed}, a process per worker, no overlap, no momentum",
        gains=steps.gains(),
    )


EXPERIMENT = Experiment(
    paper="PowerAI DDL",
    claim="about 95% scaling efficiency for ResNet-50 on 256 GPUs in 64 hosts",
    kind="real",
    criterion=Criterion("throughput over a flat ring", paper=None),
    differences="Our link is far slower relative to computation, so we compare collectives, not scaling.",
    run=run,
    confirmed=False,
)
