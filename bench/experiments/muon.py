"""Muon: the time to an accuracy, against AdamW."""

from .harness import Context, Criterion, Experiment, Outcome, times
from .harness.accuracy import ADAM, Accuracies, Study, speedups

SIZES = {"model.depth": 4, "model.width": 128, "train.batch": 256}


def run(context: Context) -> Outcome:
    target = context.size(full=0.85, short=0.0)
    study = Study.of(context, {**ADAM, **SIZES}, replicas=1, steps=200)
    tuned = study.tuned({"Muon": {"train.optimizer": "muon"}, "AdamW": {"train.optimizer": "adamw"}})
    seconds = study.seconds_to(target, tuned)
    gains = speedups(seconds["Muon"], seconds["AdamW"])
    return Outcome(
        figure=f"reaches {target:.0%} accuracy {times(gains)} as fast as AdamW; after {study.steps} steps: "
        f"{Accuracies(study.repeat(tuned))}",
        setting="tuned MLP of depth 4 and width 128, batch 256, one thread, momentum 0.95, beta1 0.9",
        gains=gains,
    )


EXPERIMENT = Experiment(
    paper="Muon",
    claim="used in the training speed records for NanoGPT and CIFAR-10",
    kind="real",
    criterion=Criterion("speed to the target over AdamW", paper=None),
    differences="Our batch is small, so orthogonalizing is a large part of a step.",
    run=run,
)
