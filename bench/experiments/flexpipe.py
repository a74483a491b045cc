"""FlexPipe: a searched schedule for a model with a large output layer."""

from .harness import Context, Criterion, Experiment, Outcome
from .harness.profiles import profile, transformer
from .harness.simulation import Cluster, Simulation


def run(context: Context) -> Outcome:
    cluster = Cluster(hosts=1, per_host=context.size(full=4, short=2), host_bytes_per_s=200e9)
    microbatches = 2 * cluster.devices
    layers = transformer(blocks=15, width=2048, length=2048, vocabulary=128_000)
    model = Simulation(context, profile(layers, samples=1, flops_per_s=150e12, element_bytes=2), cluster)
    shape = [f"--ranks={cluster.devices}", f"--microbatches={microbatches}"]
    found = model.json("schedule", "--name=auto", *shape, "--output", context.scratch / "found.sched")
    return Outcome(
        figure=f"{found['one_f_one_b_s'] / found['step_s']:.2f}x the throughput of 1f1b, and "
        f"{found['best_builtin_s'] / found['step_s']:.2f}x that of the best builtin, {found['best_builtin']}",
        setting=f"15 transformer blocks and a vocabulary of 128,000, {microbatches} microbatches, {cluster}",
        gains=[found["one_f_one_b_s"] / found["step_s"]],
    )


EXPERIMENT = Experiment(
    paper="FlexPipe",
    claim="up to 2.28x the throughput of Megatron-LM, and 1.49x that of the best automatic framework",
    kind="simulated",
    criterion=Criterion("throughput over 1f1b", paper=2.28),
    differences="The paper's models and search were not available, so both are ours. The baselines are "
    "schedules in the same simulator, not other frameworks.",
    run=run,
)
