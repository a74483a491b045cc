"""Pipe-SGD: an all-reduce that overlaps with the next step. Every baseline has the same codec."""

from .harness import Context, Criterion, Experiment, Outcome, Settings, times
from .harness.accuracy import MOMENTUM, THREE_EPOCHS, Accuracies, Study, both_momenta
from .harness.data_parallel import BLOCKING, Testbed

RULE: Settings = {"parallel.rule": "pipe-sgd"}
CODEC: Settings = {"parallel.codec": "quantize8", "parallel.collective": "ring"}
LINK_RATIO = 4  # AlexNet on the paper's 4 hosts at 10 Gbit/s, with 64 samples each at 4 TFLOP/s


def run(context: Context) -> Outcome:
    testbed = Testbed.of(context, LINK_RATIO)
    steps = testbed.paired({**RULE, **CODEC}, {**BLOCKING, **CODEC})
    tuned_s = testbed.step_s(testbed.tuned_bsp(CODEC))
    server_s = testbed.step_s({**BLOCKING, **CODEC, "parallel.collective": "server"})

    study = Study.of(context, steps=THREE_EPOCHS)
    delayed = both_momenta("pipe-sgd", {**RULE, "rule.warmup": study.steps // 20})
    synchronous = both_momenta("bsp", {})
    tuned = study.tuned({**delayed, **synchronous})
    accuracies = Accuracies(study.repeat(tuned))
    ours, baseline = accuracies.best(delayed), accuracies.best(synchronous)
    processes = f"--processes={context.size(full=4, short=2)}"  # a codec acts only between processes
    coded = context.train(study.config, {**study.settings, **tuned[ours], **CODEC}, processes).accuracy
    return Outcome(
        figure=f"{times(steps.gains())} the throughput of blocking bsp, {steps.over(tuned_s)} of "
        f"tuned bsp, {steps.over(server_s)} of a server; accuracy in float32: {accuracies}; "
        f"{ours} in 8 bits {coded:.1%} (one seed)",
        setting=f"{testbed}; tuned MLP, momentum {MOMENTUM}, {study.steps} steps, 5% synchronous",
        gains=steps.gains(),
        condition_met=accuracies.within(1, ours, baseline) and accuracies.mean(baseline) - coded <= 0.01,
    )


EXPERIMENT = Experiment(
    paper="Pipe-SGD",
    claim="up to 5.4x as fast as conventional training on 4 GPU hosts",
    kind="real",
    criterion=Criterion("throughput over blocking bsp", paper=None, condition="accuracy within 1 point"),
    differences="Our baselines also send 8 bits, so compression adds nothing to the gain.",
    run=run,
    two_models=True,
    chosen_after="three epochs and each side's better momentum; 400 steps at 0.9 lost five points",
)
