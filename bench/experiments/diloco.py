"""DiLoCo: the published time to a loss against DDP, and the accuracy of a longer run."""

from until.baseline import DDP
from until.published import gains, published_links

from .harness import Context, Criterion, Experiment, Outcome, Settings, times
from .harness.accuracy import ADAM, Study

TAU = 20
DILOCO: Settings = {"parallel.rule": "diloco", "rule.tau": TAU}


def run(context: Context) -> Outcome:
    fast, slow = (gains(link, "DiLoCo", DDP) for link in published_links("distilgpt2"))
    study = Study.of(context, ADAM)
    accuracies = study.accuracies({"diloco": DILOCO, "bsp": {}})
    return Outcome(
        figure=f"distilgpt2's target loss {times(slow)} as fast as DDP, {times(fast)} at 10 Gbit/s; "
        f"an MLP's accuracy: {accuracies}",
        setting="[distilgpt2](time-to-accuracy.md), 2 hosts at 100 Mbit/s, AdamW, tau 4, outer momentum 0.9; "
        f"tuned MLP, Adam, tau {TAU}, {study.steps} steps",
        gains=slow,
        condition_met=accuracies.within(1, "diloco", "bsp"),
    )


EXPERIMENT = Experiment(
    paper="DiLoCo",
    claim="on 8 workers, the perplexity of synchronous training on C4 with 500 times less communication",
    kind="real",
    criterion=Criterion("speed to the loss over DDP", paper=None, condition="accuracy within 1 point"),
    differences="The paper has tau 500. Our timed runs have at most 24 steps.",
    run=run,
    two_models=True,
    confirmed=False,
    chosen_after="the target loss",
)
