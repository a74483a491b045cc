"""DiLoCo: an outer step every few updates, against an all-reduce at every update."""

from .harness import Context, Criterion, Experiment, Outcome, Settings, times
from .harness.accuracy import ADAM, Study
from .harness.data_parallel import OVERLAPPED, Testbed

LINK_RATIO = 5
TAU = 20
DILOCO: Settings = {"parallel.rule": "diloco", "rule.tau": TAU}


def run(context: Context) -> Outcome:
    testbed = Testbed.of(context, LINK_RATIO, hosts=2, steps=TAU)
    steps = testbed.paired(DILOCO, OVERLAPPED)
    study = Study.of(context, ADAM)
    accuracies = study.accuracies({"diloco": DILOCO, "bsp": {}})
    return Outcome(
        figure=f"{times(steps.gains())} the throughput of overlapped bsp; accuracy: {accuracies}",
        setting=f"tau {TAU}, outer momentum 0.9, {testbed}; tuned MLP, Adam, {study.steps} steps",
        gains=steps.gains(),
        condition_met=accuracies.within(1, "diloco", "bsp"),
    )


EXPERIMENT = Experiment(
    paper="DiLoCo",
    claim="on 8 workers, the perplexity of synchronous training on C4 with 500 times less communication",
    kind="real",
    pytorch="yes",
    criterion=Criterion("throughput over overlapped bsp", paper=None, condition="accuracy within 1 point"),
    differences="The paper trains language models with tau 500. Our runs are too short for that.",
    run=run,
    confirmed=False,
)
