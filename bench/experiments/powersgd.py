"""PowerSGD: all-reducing gradients as factors of rank 2, against all-reducing them whole."""

from .harness import Context, Criterion, Experiment, Outcome, Settings, times
from .harness.accuracy import MOMENTUM, Study
from .harness.data_parallel import OVERLAPPED, Testbed

LINK_RATIO = 1
POWERSGD: Settings = {"parallel.rule": "powersgd", "rule.rank": 2}


def run(context: Context) -> Outcome:
    testbed = Testbed.of(context, LINK_RATIO, hosts=2)
    steps = testbed.paired(POWERSGD, OVERLAPPED)
    study = Study.of(context)
    accuracies = study.accuracies({"powersgd": POWERSGD, "bsp": {}})
    return Outcome(
        figure=f"{times(steps.gains())} the throughput of overlapped bsp; accuracy: {accuracies}",
        setting=f"rank 2, {testbed}; tuned MLP, momentum {MOMENTUM}, {study.steps} steps",
        gains=steps.gains(),
        condition_met=accuracies.within(1, "powersgd", "bsp"),
    )


EXPERIMENT = Experiment(
    paper="PowerSGD",
    claim="at rank 2, ResNet-18 on 16 GPUs keeps its CIFAR-10 accuracy with 23% less time per batch",
    kind="real",
    pytorch="yes",
    criterion=Criterion("throughput over overlapped bsp", paper=None, condition="accuracy within 1 point"),
    differences="The link ratio is not taken from the paper, so the gains are not comparable.",
    run=run,
    confirmed=False,
)
