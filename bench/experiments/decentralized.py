"""From Promise to Practice: AccumAdam with exchanges between neighbours, against Adam with all-reduce."""

from .harness import Context, Criterion, Experiment, Outcome, Settings, times
from .harness.accuracy import ADAM, Study
from .harness.data_parallel import Testbed

HOSTS = 4
WORKERS_PER_HOST = 2
DECENTRALIZED: Settings = {
    "parallel.rule": "decentralized",
    "rule.topology": "alternating",
    "rule.node_size": WORKERS_PER_HOST,
    "train.optimizer": "accum-adam",
}
LINK_RATIO = 1.5  # GPT-2 small on 4 hosts at 25 Gbit/s, with 30 samples per device at 150 TFLOP/s


def run(context: Context) -> Outcome:
    testbed = Testbed.of(context, LINK_RATIO, hosts=HOSTS, workers_per_host=WORKERS_PER_HOST)
    steps = testbed.paired({**ADAM, **DECENTRALIZED}, testbed.tuned_bsp(ADAM))
    study = Study.of(context, ADAM, replicas=HOSTS * WORKERS_PER_HOST)
    accuracies = study.accuracies({"decentralized AccumAdam": DECENTRALIZED, "Adam": {}})
    return Outcome(
        figure=f"{times(steps.gains())} the throughput of tuned bsp; accuracy: {accuracies}",
        setting=f"alternating topology, {testbed}; tuned MLP, beta1 0.9, {study.steps} steps",
        gains=steps.gains(),
        condition_met=accuracies.within(1, "decentralized AccumAdam", "Adam"),
    )


EXPERIMENT = Experiment(
    paper="From Promise to Practice",
    claim="faster steps than all-reduce at equal or better quality; about 178 ms per step for GPT-2 "
    "on 16 A100",
    kind="real",
    criterion=Criterion("throughput over tuned bsp", paper=None, condition="accuracy within 1 point"),
    differences="Our workers share cores, so waiting for a slow one costs little.",
    run=run,
    two_models=True,
)
