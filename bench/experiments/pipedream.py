"""PipeDream: a pipeline with a replicated stage against data parallelism, by the time to an accuracy."""

from .harness import Context, Criterion, Experiment, Outcome
from .harness.studies import CHOSEN_AFTER, StudiedMethod

DENSE = ("fp16 hook", "overlapped bsp with fp16", "ASA with fp16", "replicas with fp16")


def run(context: Context) -> Outcome:
    ours = StudiedMethod(context, "vgg16", "PipeDream")
    gains = ours.over(*DENSE, "PowerSGD hook")
    return Outcome(
        figure=f"speed to the accuracy on {ours.hosts}: {gains} over data parallelism, "
        f"{ours.over(*DENSE)} if that sends dense gradients, and {ours.over_pytorch()} over PyTorch's best",
        setting=f"{ours.setting}, layouts 3-1 and 7-1",
        gains=gains.pooled,
    )


EXPERIMENT = Experiment(
    paper="PipeDream",
    claim="VGG-16 on 4 x 4 V100 at 10 Gbit/s reaches its accuracy 5.3x as fast as data parallelism, "
    "with layout 15-1",
    kind="real",
    criterion=Criterion("speed to the accuracy over data parallelism", paper=5.3),
    differences="The layout is set by hand. The paper's baseline does not compress.",
    run=run,
    sound_baseline="the fastest of four exchanges in fp16, and DDP's PowerSGD hook",
    chosen_after=CHOSEN_AFTER,
)
