"""PipeDream: time to an accuracy against data parallelism, as bench/time_to_accuracy.py has published it."""

from until.published import link_name, published
from until.studies import System

from .harness import Context, Criterion, Experiment, Outcome, times

JUDGED_MBIT = 1000


def run(_: Context) -> Outcome:
    results = published("vgg16")
    ours = results.with_method("PipeDream")
    replicas = [side for side in results.study.sides if side.system is System.DDP]
    replicas.append(results.with_method("overlapped bsp"))
    gains = {mbit: results.gains(ours, results.fastest(replicas, mbit), mbit) for mbit in results.links_mbit}
    figures = ", ".join(f"{times(each)} at {link_name(mbit)}" for mbit, each in gains.items())
    flushed = results.gains(ours, results.with_method("1F1B"), JUDGED_MBIT)
    return Outcome(
        figure=f"speed to {results.study.target:.0%} accuracy over the fastest data parallelism: {figures}; "
        f"over synchronous 1F1B: {times(flushed)} at {link_name(JUDGED_MBIT)}",
        setting="[A narrow VGG-16](time-to-accuracy.md), 2 hosts, momentum 0.9",
        gains=gains[JUDGED_MBIT],
    )


EXPERIMENT = Experiment(
    paper="PipeDream",
    claim="VGG-16 on 4 x 4 V100 at 10 Gbit/s reaches its accuracy 5.3x as fast as data parallelism, "
    "with layout 15-1",
    kind="real",
    criterion=Criterion("speed to the accuracy over the fastest data parallelism, at 1 Gbit/s", paper=5.3),
    differences="No stage is replicated.",
    run=run,
    sound_baseline="the fastest of overlapped bsp and DDP with its hooks and accumulation",
    chosen_after="the initial weights, the target and the baseline's learning rates, from trials in PyTorch",
)
