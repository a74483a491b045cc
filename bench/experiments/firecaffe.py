"""FireCaffe: a reduction tree against a parameter server, and the accuracy of four times the batch."""

from .harness import Context, Criterion, Experiment, Outcome, Settings
from .harness.accuracy import MOMENTUM, Accuracies, Study
from .harness.data_parallel import BLOCKING, Testbed

LINK_RATIO = 0.5
SAMPLES = 60_000
SMALL, LARGE = 120, 480  # both divide the training set


def tree_over_server(testbed: Testbed) -> float:
    tree_s, server_s = (testbed.step_s({**BLOCKING, "parallel.collective": c}) for c in ("tree", "server"))
    return server_s / tree_s


def accuracies_after(study: Study, epochs: int) -> Accuracies:
    def settings(batch: int) -> Settings:
        steps = study.context.size(full=epochs * SAMPLES // batch, short=2)
        return {"train.batch": batch, "train.max_steps": steps, "train.warmup_steps": steps // 10}

    return study.accuracies({"large": settings(LARGE), "small": settings(SMALL)})


def run(context: Context) -> Outcome:
    counts = context.size(full=[4, 8], short=[2])
    gains = [tree_over_server(Testbed.of(context, LINK_RATIO, hosts=hosts, steps=8)) for hosts in counts]
    speeds = ", ".join(f"{gain:.2f}x on {hosts} hosts" for gain, hosts in zip(gains, counts, strict=True))
    study = Study.of(context, replicas=2)  # the number of synchronous replicas changes only rounding
    early, late = (accuracies_after(study, epochs) for epochs in (1, 3))
    return Outcome(
        figure=f"a tree's throughput over a server's: {speeds}; accuracy by batch after one epoch: {early}; "
        f"after three: {late}",
        setting=f"narrow ResNet-18, link ratio {LINK_RATIO}; tuned MLP, momentum {MOMENTUM}, "
        f"batches {LARGE} and {SMALL}",
        gains=gains,
        condition_met=late.within(1, "large", "small"),
    )


EXPERIMENT = Experiment(
    paper="FireCaffe",
    claim="with reduction trees and a batch of 1,024, 128 GPUs train GoogLeNet 47x and NiN 39x as fast as "
    "one, at about the same accuracy",
    kind="real",
    criterion=Criterion("throughput over a server", paper=None, condition="the large batch within 1 point"),
    differences="We compare collectives, not scaling.",
    run=run,
    two_models=True,
    confirmed=False,
    chosen_after="judging accuracy after three epochs, not one",
)
