"""PipeDream: throughput against data parallelism, from the steps that bench/time_to_accuracy.py has timed."""

import statistics

from until.published import link_name, published
from until.studies import Side, System

from .harness import Context, Criterion, Experiment, Outcome, times

JUDGED_MBIT = 1000


def run(_: Context) -> Outcome:
    results = published("vgg16")
    ours, flushed = results.with_method("PipeDream"), results.with_method("1F1B")
    replicas = [side for side in results.study.sides if side.system is System.DDP]
    replicas.append(results.with_method("overlapped bsp"))

    def gains(baseline: Side, mbit: int) -> list[float]:
        """PipeDream's samples per second in each turn, over the baseline's median."""
        sample_s = statistics.median(results.step_s(baseline, mbit)) / baseline.curve.batch
        return [sample_s * ours.curve.batch / step_s for step_s in results.step_s(ours, mbit)]

    by_link = {mbit: gains(results.fastest(replicas, mbit), mbit) for mbit in results.links_mbit}
    figures = ", ".join(f"{times(each)} at {link_name(mbit)}" for mbit, each in by_link.items())
    return Outcome(
        figure=f"throughput over the data parallelism that is first at the target: {figures}; "
        f"over synchronous 1F1B: {times(gains(flushed, JUDGED_MBIT))} at {link_name(JUDGED_MBIT)}",
        setting="[A narrow VGG-16](time-to-accuracy.md), 2 hosts, momentum 0.9",
        gains=by_link[JUDGED_MBIT],
    )


EXPERIMENT = Experiment(
    paper="PipeDream",
    claim="VGG-16 on 4 x 4 V100 at 10 Gbit/s reaches its accuracy 5.3x as fast as data parallelism, "
    "with layout 15-1",
    kind="real",
    criterion=Criterion("throughput over data parallelism, at 1 Gbit/s", paper=None),
    differences="No stage is replicated. The time to the accuracy is not compared, because only PipeDream "
    "had the smaller batch, which needs fewer samples.",
    run=run,
    sound_baseline="the fastest of overlapped bsp and DDP with its hooks and accumulation",
    chosen_after="throughput as the gain; the initial weights, the target and the baseline's learning rates, "
    "from trials in PyTorch",
)
