"""PowerSGD around a script's optimizer, against DDP on a slow link."""

from until.studies import POWERSGD_RANK

from .harness import Context, Criterion, Experiment, Outcome
from .harness.studies import CHOSEN_AFTER, StudiedMethod, against_baseline


def run(context: Context) -> Outcome:
    ours = StudiedMethod(context, "vgg16", "PowerSGD")
    return against_baseline(ours, "fp16 hook", "DDP", points=1, options=f"rank {POWERSGD_RANK}")


EXPERIMENT = Experiment(
    paper="PowerSGD",
    claim="at rank 2, ResNet-18 on 16 GPUs keeps its CIFAR-10 accuracy with 23% less time per batch",
    kind="real",
    criterion=Criterion("speed to the accuracy over DDP", paper=None, condition="accuracy within 1 point"),
    differences="Our link is far slower, so the ratios are not comparable.",
    run=run,
    confirmed=False,
    sound_baseline="DDP has its fp16 hook and a tuned batch",
    chosen_after=CHOSEN_AFTER,
)
