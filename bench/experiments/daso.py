"""DASO: all-reduce within hosts and occasional averaging between them, against all-reduce everywhere."""

from .harness import Context, Criterion, Experiment, Outcome, Settings, times
from .harness.accuracy import MOMENTUM, Study
from .harness.data_parallel import UNTIMED_STEPS, Testbed

LINK_RATIO = 0.8  # ResNet-50 on 16 hosts at 25 Gbit/s, with 64 samples per device at 20 TFLOP/s
TIMED_STEPS = 20


def daso(steps: int, first: int = 0) -> Settings:
    """The first and last 5% of these steps block, like the paper's four epochs at either end."""
    blocking = steps // 20
    return {
        "parallel.rule": "daso",
        "rule.node_size": 2,
        "rule.warmup": first + blocking,
        "rule.cooldown": first + steps - blocking,
    }


def run(context: Context) -> Outcome:
    testbed = Testbed.of(context, LINK_RATIO, hosts=2, workers_per_host=2, steps=TIMED_STEPS)
    steps = testbed.paired(daso(TIMED_STEPS, UNTIMED_STEPS), testbed.tuned_bsp())
    study = Study.of(context)
    accuracies = study.accuracies({"daso": daso(study.steps), "bsp": {}})
    return Outcome(
        figure=f"{times(steps.gains())} the throughput of tuned bsp; accuracy: {accuracies}",
        setting=f"10% blocking steps, {testbed}; tuned MLP, momentum {MOMENTUM}, {study.steps} steps",
        gains=steps.gains(),
        condition_met=accuracies.within(1, "daso", "bsp"),
    )


EXPERIMENT = Experiment(
    paper="DASO",
    claim="up to 34% less training time than Horovod, at the same accuracy",
    kind="real",
    criterion=Criterion("throughput over tuned bsp", paper=1 / 0.66, condition="accuracy within 1 point"),
    differences="Both sides send float32, and the averaging interval stays at 4.",
    run=run,
    two_models=True,
)
