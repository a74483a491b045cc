"""AccEPT: 8-bit activations and gradients in a pipeline on a slow link."""

from functools import partial

from .harness import Context, Criterion, Experiment, Outcome, Paired, Settings, Tables

TABLES: Tables = {
    "model": {"name": "lenet"},
    "data": {"name": "fashion-mnist"},
    "parallel": {"workers": 2, "threads": 1, "stages": 2, "plan": "equal-layers", "microbatches": 4},
    "train": {"batch": 128, "lr": 0.02, "momentum": 0.9},
}


def against_uncompressed(context: Context, settings: Settings, rounds: int) -> Paired:
    ours = partial(context.train, TABLES, {**settings, "parallel.boundary_codec": "accept"})
    return context.paired(ours, partial(context.train, TABLES, settings), rounds)


def run(context: Context) -> Outcome:
    timed = context.timed_steps(10)
    speed = against_uncompressed(context.linked("100mbit"), timed, context.rounds)
    share = speed.ours[-1].sent_bytes / speed.baseline[-1].sent_bytes
    # The link's speed changes no result.
    accuracy = against_uncompressed(context, timed if context.short else {}, rounds=1)
    return Outcome(
        figure=f"{speed.speedup()} the throughput of the uncompressed pipeline with {share:.3f} of its "
        f"bytes; accuracy {accuracy.accuracies()}",
        setting="LeNet on 2 hosts at 100 Mbit/s, 8 bits per value, one epoch of Fashion-MNIST, momentum 0.9",
        gains=speed.ratios(),
        condition_met=accuracy.within(2),
    )


EXPERIMENT = Experiment(
    paper="AccEPT",
    claim="up to 3x as fast as earlier pipeline training on edge devices",
    kind="real",
    criterion=Criterion("throughput over no compression", paper=3, condition="accuracy within 2 points"),
    differences="Both runs have the same partition, so this is the codec's gain alone; the paper's also "
    "comes from its latency predictor. The bit layout is our reconstruction.",
    run=run,
)
