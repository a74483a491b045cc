"""DiLoCo: time to a loss against DDP, as bench/time_to_accuracy.py has published it."""

from until.baseline import DDP
from until.published import gains, published_links

from .harness import Context, Criterion, Experiment, Outcome, times


def run(_: Context) -> Outcome:
    fast, slow = (gains(link, "DiLoCo", DDP) for link in published_links("distilgpt2"))
    return Outcome(
        figure=f"the target loss {times(slow)} as fast as DDP; {times(fast)} at 10 Gbit/s",
        setting="[distilgpt2](time-to-accuracy.md), 2 hosts at 100 Mbit/s, AdamW, tau 4, outer momentum 0.9",
        gains=slow,
    )


EXPERIMENT = Experiment(
    paper="DiLoCo",
    claim="on 8 workers, the perplexity of synchronous training on C4 with 500 times less communication",
    kind="real",
    pytorch="yes",
    criterion=Criterion("speed to the loss over DDP", paper=None),
    differences="The paper has tau 500. Our runs have at most 24 steps.",
    run=run,
    confirmed=False,
    chosen_after="the target loss",
)
