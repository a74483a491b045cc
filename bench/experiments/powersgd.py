"""PowerSGD: the published time to a loss against DDP, and the accuracy of a longer run."""

from until.baseline import DDP
from until.published import gains, published_links

from .harness import Context, Criterion, Experiment, Outcome, Settings, times
from .harness.accuracy import MOMENTUM, Study

POWERSGD: Settings = {"parallel.rule": "powersgd", "rule.rank": 2}


def run(context: Context) -> Outcome:
    fast, slow = (gains(link, "PowerSGD", DDP) for link in published_links("distilgpt2"))
    study = Study.of(context)
    accuracies = study.accuracies({"powersgd": POWERSGD, "bsp": {}})
    return Outcome(
        figure=f"distilgpt2's target loss {times(slow)} as fast as DDP, {times(fast)} at 10 Gbit/s; "
        f"an MLP's accuracy: {accuracies}",
        setting="[distilgpt2](time-to-accuracy.md), 2 hosts at 100 Mbit/s, AdamW, rank 4; tuned MLP, rank 2, "
        f"momentum {MOMENTUM}, {study.steps} steps",
        gains=slow,
        condition_met=accuracies.within(1, "powersgd", "bsp"),
    )


EXPERIMENT = Experiment(
    paper="PowerSGD",
    claim="at rank 2, ResNet-18 on 16 GPUs keeps its CIFAR-10 accuracy with 23% less time per batch",
    kind="real",
    criterion=Criterion("speed to the loss over DDP", paper=None, condition="accuracy within 1 point"),
    differences="Our link is far slower, so the ratios are not comparable. Timed runs have at most 24 steps.",
    run=run,
    two_models=True,
    confirmed=False,
    chosen_after="the target loss",
)
