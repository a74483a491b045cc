"""PowerSGD: the published time to an accuracy against DDP, and the accuracy of a longer run."""

from until.published import published
from until.studies import POWERSGD_RANK

from .harness import Context, Criterion, Experiment, Outcome, Settings, times
from .harness.accuracy import MOMENTUM, Study

POWERSGD: Settings = {"parallel.rule": "powersgd", "rule.rank": 2}


def run(context: Context) -> Outcome:
    results = published("vgg16")
    ours = results.with_method("PowerSGD")
    slow, fast = (results.gains(ours, results.fastest_dense_ddp(mbit), mbit) for mbit in (100, 10_000))
    study = Study.of(context)
    accuracies = study.accuracies({"powersgd": POWERSGD, "bsp": {}})
    return Outcome(
        figure=f"{results.study.target:.0%} accuracy {times(slow)} as fast as DDP, "
        f"{times(fast)} at 10 Gbit/s; an MLP's accuracy: {accuracies}",
        setting="[A narrow VGG-16](time-to-accuracy.md), 2 hosts at 100 Mbit/s, "
        f"rank {POWERSGD_RANK}; tuned MLP, rank 2, "
        f"momentum {MOMENTUM}, {study.steps} steps",
        gains=slow,
        condition_met=accuracies.within(1, "powersgd", "bsp"),
    )


EXPERIMENT = Experiment(
    paper="PowerSGD",
    claim="at rank 2, ResNet-18 on 16 GPUs keeps its CIFAR-10 accuracy with 23% less time per batch",
    kind="real",
    criterion=Criterion("speed to the accuracy over DDP", paper=None, condition="accuracy within 1 point"),
    differences="Our link is far slower, so the ratios are not comparable.",
    run=run,
    two_models=True,
    confirmed=False,
    sound_baseline="DDP has its fp16 hook and accumulation where they help",
    chosen_after="the initial weights and the target, from a trial in PyTorch",
)
