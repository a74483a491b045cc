"""EigenPro 2.0: time to a training loss, with and without the preconditioner."""

import gzip
import struct
import time
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from statistics import mean

from runner.pairs import alternate, paired_ratios

from .harness import Context, Criterion, Experiment, Outcome, RunError, times
from .harness.accuracy import FASHION_MNIST

TARGET_EPOCH = 2
MOST_EPOCHS = 10


@dataclass(frozen=True)
class Curve:
    losses: list[float]  # the mean training loss of each epoch
    train_s: float
    command_s: float  # also loading the data, and computing the preconditioner

    def epochs_to(self, target: float) -> int:
        """All epochs, if none reaches the target."""
        return next((epoch for epoch, loss in enumerate(self.losses, 1) if loss <= target), len(self.losses))


def write_subset(folder: Path, samples: int) -> None:
    for split, count in (("train", samples), ("t10k", samples // 10)):
        for name, header, size in (("images-idx3", 16, 784), ("labels-idx1", 8, 1)):
            with gzip.open(FASHION_MNIST / f"{split}-{name}-ubyte.gz") as file:
                data = file.read(header + count * size)
            (folder / f"{split}-{name}-ubyte").write_bytes(data[:4] + struct.pack(">I", count) + data[8:])


def measure(context: Context, epochs: int, plain_batch: int | None = None) -> Curve:
    settings: dict[str, object] = {
        "data.path": context.scratch,
        "train.epochs": epochs,
        "train.eval_every_epochs": 0,
        "train.checkpoint_every_epochs": 0,
    }
    if plain_batch is not None:
        settings |= {"model.precondition": False, "train.batch": plain_batch}
    start_s = time.monotonic()
    training = context.train("examples/eigenpro.toml", settings)
    command_s = time.monotonic() - start_s
    steps = training.events("step")
    if len(steps) != steps[-1]["step"]:
        raise RunError("metrics.jsonl lacks some steps")
    losses = [mean(step["loss"] for step in steps if step["epoch"] == epoch) for epoch in range(epochs)]
    return Curve(losses, training.train_s, command_s)


def run(context: Context) -> Outcome:
    samples, batches = context.size(full=(4000, [20, 80, 320]), short=(120, [20]))
    write_subset(context.scratch, samples)
    ours = partial(measure, context, TARGET_EPOCH)
    target = ours().losses[-1]
    plain = {batch: measure(context, MOST_EPOCHS, batch) for batch in batches}
    reached = [batch for batch in batches if min(plain[batch].losses) <= target]
    best = min(reached or batches, key=lambda batch: plain[batch].epochs_to(target) * plain[batch].train_s)
    epochs = plain[best].epochs_to(target)
    runs = alternate({"ours": ours, "plain": partial(measure, context, epochs, best)}, context.rounds)
    gains = paired_ratios(runs["ours"], runs["plain"], lambda run: run.command_s)
    training_gains = paired_ratios(runs["ours"], runs["plain"], lambda run: run.train_s)
    return Outcome(
        figure=f"{times(gains)} the speed of the plain kernel, or "
        f"{times(training_gains)} without set-up; {TARGET_EPOCH} epochs against "
        f"{'' if reached else 'more than '}{epochs} at batch {best}",
        setting=f"a Gaussian kernel on {samples:,} images of Fashion-MNIST, 2 ranks, no momentum; time to "
        "EigenPro's training loss",
        gains=gains,
    )


EXPERIMENT = Experiment(
    paper="EigenPro 2.0",
    claim="SGD scales linearly up to the batch that fills a GPU; ImageNet features in under an hour on one",
    kind="real",
    criterion=Criterion("speed over the plain kernel, with set-up", paper=None),
    differences="A CPU core is saturated by a far smaller batch than a GPU, so small batches cost less.",
    run=run,
    chosen_after="the plain kernel's batch, the best of three",
)
