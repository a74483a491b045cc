"""DiLoCo: the published time to an accuracy against DDP, and the accuracy of a longer run."""

from until.published import published
from until.studies import ROUND_STEPS

from .harness import Context, Criterion, Experiment, Outcome, Settings, times
from .harness.accuracy import ADAM, Study

TAU = 20
DILOCO: Settings = {"parallel.rule": "diloco", "rule.tau": TAU}


def run(context: Context) -> Outcome:
    results = published("vgg16")
    ours = results.with_method("DiLoCo")
    slow, fast = (results.gains(ours, results.fastest_dense_ddp(mbit), mbit) for mbit in (100, 10_000))
    study = Study.of(context, ADAM)
    accuracies = study.accuracies({"diloco": DILOCO, "bsp": {}})
    return Outcome(
        figure=f"{results.study.target:.0%} accuracy {times(slow)} as fast as DDP, "
        f"{times(fast)} at 10 Gbit/s; an MLP's accuracy: {accuracies}",
        setting="[A narrow VGG-16](time-to-accuracy.md), 2 hosts at 100 Mbit/s, "
        f"tau {ROUND_STEPS}, outer momentum 0.9; "
        f"tuned MLP, Adam, tau {TAU}, {study.steps} steps",
        gains=slow,
        condition_met=accuracies.within(1, "diloco", "bsp"),
    )


EXPERIMENT = Experiment(
    paper="DiLoCo",
    claim="on 8 workers, the perplexity of synchronous training on C4 with 500 times less communication",
    kind="real",
    criterion=Criterion("speed to the accuracy over DDP", paper=None, condition="accuracy within 1 point"),
    differences="The paper has tau 500.",
    run=run,
    two_models=True,
    confirmed=False,
    sound_baseline="DDP has its fp16 hook and accumulation where they help",
    chosen_after="the initial weights and the target, from a trial in PyTorch",
)
