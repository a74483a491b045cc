"""PowerSGD: time to a loss against DDP, as bench/time_to_accuracy.py has published it."""

from until.baseline import DDP
from until.published import gains, published_links

from .harness import Context, Criterion, Experiment, Outcome, times


def run(_: Context) -> Outcome:
    fast, slow = (gains(link, "PowerSGD", DDP) for link in published_links("distilgpt2"))
    return Outcome(
        figure=f"the target loss {times(slow)} as fast as DDP; {times(fast)} at 10 Gbit/s",
        setting="[distilgpt2](time-to-accuracy.md), 2 hosts at 100 Mbit/s, AdamW, rank 4",
        gains=slow,
    )


EXPERIMENT = Experiment(
    paper="PowerSGD",
    claim="at rank 2, ResNet-18 on 16 GPUs keeps its CIFAR-10 accuracy with 23% less time per batch",
    kind="real",
    pytorch="yes",
    criterion=Criterion("speed to the loss over DDP", paper=None),
    differences="Our link is far slower, so the ratios are not comparable. Runs have at most 24 steps.",
    run=run,
    confirmed=False,
    chosen_after="the target loss",
)
