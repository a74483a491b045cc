"""PPLL: pipelined local learning, against serial local learning and a pipeline with backpropagation."""

from functools import partial

from runner.pairs import alternate

from .harness import ROOT, Context, Criterion, Experiment, Outcome, Paired, Settings, Training

EXAMPLE = "examples/ppll.toml"


def run(context: Context) -> Outcome:
    width = context.size(full=16, short=2)
    common = {"model.width": width, "parallel.threads": 1, "train.epochs": 1}
    baseline = context.scratch / "backpropagation.toml"
    baseline.write_text((ROOT / EXAMPLE).read_text().partition("[train.local]")[0])
    layout = {"parallel.schedule": "1f1b", "parallel.stages": 2, "parallel.microbatches": 4}

    def local(settings: Settings) -> Training:
        return context.train(EXAMPLE, {**common, **settings})

    def backpropagation(settings: Settings) -> Training:
        return context.train(str(baseline), {**common, **layout, **settings})

    timed = context.timed_steps(16)
    sides = {
        "1f1b": partial(backpropagation, timed),
        "ppll": partial(local, timed),
        "serial": partial(local, timed | {"parallel.workers": 1, "parallel.threads": 2}),
    }
    runs = alternate(sides, context.rounds)
    pipeline, serial = Paired(runs["ppll"], runs["1f1b"]), Paired(runs["ppll"], runs["serial"])
    steps = context.size(full=200, short=2)
    length: Settings = timed if context.short else {"train.max_steps": steps}
    trained = Paired([local(length)], [backpropagation(length)])
    return Outcome(
        figure=f"{pipeline.speedup()} the throughput of backpropagation under 1f1b, with accuracy "
        f"{trained.accuracies()}; {serial.speedup()} that of serial local learning on two threads",
        setting=f"VGG-11 of width {width} on Fashion-MNIST, 2 stages, 4 microbatches under 1f1b, "
        f"{steps} steps of Adam",
        gains=pipeline.ratios(),
        condition_met=trained.within(2),
    )


EXPERIMENT = Experiment(
    paper="PPLL",
    claim="on 4 GPUs, 2.62x (ViT) and 1.33x (ResNet) the throughput of serial local learning, and 1.25x "
    "and 0.85x that of an ordinary pipeline, at comparable accuracy",
    kind="real",
    criterion=Criterion("throughput over 1f1b", paper=1.25, condition="accuracy within 2 points"),
    differences="The paper's serial baseline has one GPU. Our head is pooling and one linear layer.",
    run=run,
    sound_baseline="the stronger of the paper's two, a pipeline with the planner's cut",
    chosen_after="the block boundary, from a profile",
)
