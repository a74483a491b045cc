"""AccEPT: 8-bit activations and gradients in a pipeline on a slow link."""

from functools import partial

from .harness import Context, Criterion, Experiment, Outcome, Paired, Settings, Tables, Training

TABLES: Tables = {
    "model": {"name": "lenet"},
    "data": {"name": "fashion-mnist"},
    "parallel": {"workers": 2, "threads": 1, "schedule": "1f1b", "microbatches": 4},
    "train": {"batch": 128, "lr": 0.02, "momentum": 0.9},
}
CODEC: Settings = {"parallel.boundary_codec": "accept"}


def last_layer_before_the_cut(run: Training) -> str:
    return str(run.read("plan.json")["stages"][0]["layers"][-1])


def run(context: Context) -> Outcome:
    link, timed = context.linked("100mbit"), context.timed_steps(10)
    planned = {**timed, "parallel.stages": 2, "parallel.replicas": 1}
    speed = context.paired(
        partial(link.train, TABLES, {**planned, **CODEC}), partial(link.train, TABLES, planned)
    )
    ours, plain = speed.ours[-1], speed.baseline[-1]
    alone = context.train(TABLES, {**timed, "parallel.workers": 1})

    def train_fully(like: Training, settings: Settings) -> list[Training]:
        """The link's speed changes no result."""
        plan = context.write("plan.json", {"stages": like.read("plan.json")["stages"]})
        return [
            context.train(TABLES, {**(timed if context.short else {}), **settings, "parallel.plan": plan})
        ]

    accuracy = Paired(train_fully(ours, CODEC), train_fully(plain, {}))
    return Outcome(
        figure=f"{speed.speedup()} the throughput of the uncompressed pipeline with "
        f"{ours.sent_bytes / plain.sent_bytes:.3f} of its bytes, and {alone.step_s / ours.step_s:.2f}x "
        f"that of one worker; accuracy {accuracy.accuracies()}",
        setting="LeNet on 2 hosts at 100 Mbit/s, 8 bits per value, one epoch of Fashion-MNIST, momentum 0.9; "
        f"the planner cuts after {last_layer_before_the_cut(ours)} with the codec, and after "
        f"{last_layer_before_the_cut(plain)} without",
        gains=speed.ratios(),
        condition_met=accuracy.within(2),
    )


EXPERIMENT = Experiment(
    paper="AccEPT",
    claim="up to 3x as fast as earlier pipeline training on edge devices",
    kind="real",
    criterion=Criterion(
        "throughput over no compression, both planned", paper=3, condition="accuracy within 2 points"
    ),
    differences="Both sides are planned from measured times, so this is the codec's gain alone; the paper's "
    "also comes from its latency predictor. The bit layout is our reconstruction. "
    "[On a pretrained transformer](methods/compression.md#on-a-pretrained-transformer), only the loss "
    "was measured.",
    run=run,
)
