"""PipeDream: time to an accuracy against DDP, as bench/time_to_accuracy.py has published it."""

from until.baseline import DDP
from until.published import gains, published_links

from .harness import Context, Criterion, Experiment, Outcome, times


def run(_: Context) -> Outcome:
    fast, slow = published_links("pipedream")
    ratios = gains(slow, "PipeDream", DDP)
    return Outcome(
        figure=f"80% accuracy {times(ratios)} as fast as DDP, and "
        f"{times(gains(slow, 'PipeDream', 'overlapped bsp'))} as bsp; "
        f"{times(gains(fast, 'PipeDream', DDP))} DDP at 10 Gbit/s",
        setting=f"[A narrow VGG-16](time-to-accuracy.md), 2 hosts at {slow['mbit']} Mbit/s, momentum 0.9",
        gains=ratios,
    )


EXPERIMENT = Experiment(
    paper="PipeDream",
    claim="VGG-16 on 4 x 4 V100 at 10 Gbit/s reaches its accuracy 5.3x as fast as data parallelism, "
    "with layout 15-1",
    kind="real",
    criterion=Criterion("speed to the accuracy over DDP", paper=5.3),
    differences="No stage is replicated. The link's rate is derived from the paper's result.",
    run=run,
    chosen_after="batch norm",
)
