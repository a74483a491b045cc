"""DiLoCo around a script's optimizer, against DDP on a slow link."""

from until.studies import ROUND_STEPS

from .harness import Context, Criterion, Experiment, Outcome
from .harness.studies import CHOSEN_AFTER, StudiedMethod, against_baseline


def run(context: Context) -> Outcome:
    ours = StudiedMethod(context, "vgg16", "DiLoCo")
    return against_baseline(
        ours, "fp16 hook", "DDP", points=1, options=f"tau {ROUND_STEPS}, outer momentum 0.9"
    )


EXPERIMENT = Experiment(
    paper="DiLoCo",
    claim="on 8 workers, the perplexity of synchronous training on C4 with 500 times less communication",
    kind="real",
    criterion=Criterion("speed to the accuracy over DDP", paper=None, condition="accuracy within 1 point"),
    differences="The paper has tau 500.",
    run=run,
    confirmed=False,
    sound_baseline="DDP has its fp16 hook and a tuned batch",
    chosen_after=CHOSEN_AFTER,
)
