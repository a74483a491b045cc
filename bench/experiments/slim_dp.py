"""Slim-DP: exchanging a fifth of the parameters with a server, against exchanging all."""

from .harness import Context, Criterion, Experiment, Outcome, Settings, times
from .harness.accuracy import MOMENTUM, Study
from .harness.data_parallel import Testbed

SLIM: Settings = {"parallel.rule": "slim", "rule.alpha": 0.2, "rule.beta": 0.1}
SERVER: Settings = {"parallel.rule": "server-sync"}
LINK_RATIO = 1


def run(context: Context) -> Outcome:
    testbed = Testbed.of(context, LINK_RATIO)
    steps = testbed.paired(SLIM, SERVER)
    # Two steps are too few to subtract one run's time from another's.
    gains = steps.gains(without_s=context.size(full=testbed.compute_s, short=0.0))
    bsp_s = testbed.step_s(testbed.tuned_bsp())
    study = Study.of(context)
    accuracies = study.accuracies({"slim": SLIM, "server-sync": SERVER})
    return Outcome(
        figure=f"exchanges {times(gains)} as fast as server-sync; {times(steps.gains())} its throughput, "
        f"{steps.over(bsp_s)} of tuned bsp; accuracy: {accuracies}",
        setting=f"alpha 0.2, beta 0.1, {testbed}; tuned MLP, momentum {MOMENTUM}, {study.steps} steps",
        gains=gains,
        condition_met=accuracies.within(0.5, "slim", "server-sync"),
    )


EXPERIMENT = Experiment(
    paper="Slim-DP",
    claim="about 70% less communication time than a full exchange for VGG-16, without a loss of accuracy",
    kind="real",
    criterion=Criterion(
        "exchange speed over server-sync", paper=1 / 0.3, condition="accuracy within 0.5 points"
    ),
    differences="Exchange time includes the rule's own work, except refreshing the core.",
    run=run,
    two_models=True,
    confirmed=False,
)
