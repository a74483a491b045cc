"""PipeDream-2BW against GPipe, by the time in which a pretrained transformer reaches a loss."""

from .harness import Context, Criterion, Experiment, Outcome
from .harness.studies import CHOSEN_AFTER, StudiedMethod


def run(context: Context) -> Outcome:
    ours, trainer = (StudiedMethod(context, "distilgpt2", method) for method in ("2BW", "PipeDream-2BW"))
    gains = ours.over("GPipe")
    is_accurate, accuracies = ours.accuracy_within(2)
    return Outcome(
        figure=f"speed to the loss over GPipe on {ours.hosts}: {gains} through the one line, and "
        f"{trainer.over('GPipe')} through `Trainer`; {accuracies}",
        setting=f"{ours.setting}, a stage per host",
        gains=gains.pooled,
        condition_met=is_accurate,
    )


EXPERIMENT = Experiment(
    paper="PipeDream-2BW",
    claim="up to 3.2x the throughput of GPipe and 20x that of tensor parallelism, at similar model quality",
    kind="real",
    criterion=Criterion(
        "the one line's speed to the loss over GPipe", paper=3.2, condition="accuracy within 2 points"
    ),
    differences="The script reads each loss, so the one line's forward passes cannot overlap each other. "
    "Our GPipe needs no recomputation.",
    run=run,
    confirmed=False,
    chosen_after=CHOSEN_AFTER,
)
