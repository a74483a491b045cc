"""FTPipeHD: a partition for unequal devices, against one that takes them for equal."""

from dataclasses import replace

from .harness import Context, Criterion, Experiment, Outcome
from .harness.profiles import profile, transformer
from .harness.simulation import GBIT, Cluster, Simulation


def run(context: Context) -> Outcome:
    equal = Cluster(hosts=3, per_host=1, network_bytes_per_s=GBIT)
    costs = profile(transformer(blocks=21, width=256, length=64), samples=32, flops_per_s=50e9)
    actual = Simulation(context, costs, replace(equal, speeds=[1.0, 1.0, 0.1]))
    unaware = Simulation(context, costs, equal).plan("--planner=pipedream", "--straight", "--stages=3")
    ours = actual.plan("--planner=ftpipehd", "--schedule=pipedream")
    speedup = actual.step_s(unaware, actual.samples) / actual.step_s(ours, actual.samples)
    return Outcome(
        figure=f"{speedup:.2f}x the throughput of PipeDream's partition",
        setting=f"21 equal layers, {equal}, two at 50 and one at 5 GFLOP/s",
        gains=[speedup],
    )


EXPERIMENT = Experiment(
    paper="FTPipeHD",
    claim="6.8x as fast as PipeDream when the best device is 10x as fast as the worst",
    kind="simulated",
    criterion=Criterion("throughput over PipeDream's partition", paper=6.8),
    differences="Our planner is given the true speeds and equal layers. The paper measures the speeds "
    "while it trains a convolutional network on edge devices.",
    run=run,
)
