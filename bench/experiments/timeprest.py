"""V-TiMePReSt and I-TiMePReSt: the nF1B schedule with the newest or with blended weights."""

import math
from functools import partial
from statistics import median

from .harness import Context, Criterion, Experiment, Outcome, Settings, Tables
from .harness.losses import steps_to_loss

MLP = "examples/pipeline.toml"
# The first stage has both convolutions, so that the weights of its backward pass matter.
LENET: Tables = {
    "model": {"name": "lenet"},
    "data": {"name": "fashion-mnist"},
    "parallel": {"workers": 2, "stages": 2, "plan": "equal-layers", "microbatches": 2},
    "train": {"batch": 32, "lr": 0.01, "momentum": 0.9},
}
TARGET_LOSS = 0.9
V_TIMEPREST = {"parallel.schedule": "v-timeprest", "parallel.microbatches": 2}
PIPEDREAM = {"parallel.schedule": "pipedream", "parallel.microbatches": 1}


def weight_bytes(context: Context, schedule: Settings) -> float:
    """The ranks' measured peaks."""
    small = {
        "data.name": "synthetic",
        "train.batch": 4,
        "parallel.plan": "equal-layers",
        "model.width": context.size(full=784, short=16),
    }
    result = context.json("verify", MLP, "--steps=4", settings={**schedule, **small})
    return float(sum(rank["measured_weight_bytes"] for rank in result["memory"]))


def median_steps(context: Context, schedule: str, seeds: int) -> float:
    length: Settings = context.timed_steps(2) if context.short else {"train.max_steps": 150}
    runs = (
        context.train(LENET, {**length, "parallel.schedule": schedule, "train.seed": seed})
        for seed in range(1, seeds + 1)
    )
    return median(steps_to_loss(run, TARGET_LOSS) for run in runs)


def run(context: Context) -> Outcome:
    seeds = context.size(full=5, short=1)
    saving = weight_bytes(context, PIPEDREAM) / weight_bytes(context, V_TIMEPREST)
    timed = context.paired(
        partial(context.train, MLP, {**V_TIMEPREST, **context.timed_steps(20)}),
        partial(context.train, MLP, {**PIPEDREAM, **context.timed_steps(20)}),
    )
    blended, newest = (median_steps(context, schedule, seeds) for schedule in ("i-timeprest", "v-timeprest"))
    steps = " / ".join(
        f"{count:.0f}" if math.isfinite(count) else "not reached" for count in (blended, newest)
    )
    return Outcome(
        figure=f"V has {1 / saving:.2f}x the weight memory of pipedream and {timed.speedup()} its "
        f"throughput. Steps of I / V to loss {TARGET_LOSS}: {steps}",
        setting=f"2 stages of an MLP; steps of LeNet on Fashion-MNIST, momentum 0.9, median of {seeds} seeds",
        gains=[saving],
        condition_met=blended < newest,
    )


EXPERIMENT = Experiment(
    paper="V-TiMePReSt",
    claim="no single figure: V needs the least memory, and I converges in fewer epochs than V",
    kind="real",
    criterion=Criterion(
        "pipedream's weight memory over V's", paper=None, condition="I needs fewer steps than V"
    ),
    differences="The paper trains VGG-16 and ResNet-50 for many epochs. I's blending constant is ours.",
    chosen_after="the target loss; that a tie fails",
    run=run,
    two_models=True,
)
