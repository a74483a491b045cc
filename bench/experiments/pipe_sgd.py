"""Pipe-SGD: an all-reduce that overlaps with the next step. Every baseline has the same codec."""

from .harness import Context, Criterion, Experiment, Outcome, Settings, times
from .harness.accuracy import MOMENTUM, Study
from .harness.data_parallel import BLOCKING, OVERLAPPED, Testbed

RULE: Settings = {"parallel.rule": "pipe-sgd"}
CODEC: Settings = {"parallel.codec": "quantize8", "parallel.collective": "ring"}
LINK_RATIO = 4  # AlexNet on the paper's 4 hosts at 10 Gbit/s, with 64 samples each at 4 TFLOP/s


def run(context: Context) -> Outcome:
    testbed = Testbed.of(context, LINK_RATIO)
    steps = testbed.paired({**RULE, **CODEC}, {**BLOCKING, **CODEC})
    overlapped_s = testbed.step_s({**OVERLAPPED, **CODEC})
    server_s = testbed.step_s({**BLOCKING, **CODEC, "parallel.collective": "server"})

    study = Study.of(context)
    tuned = study.tuned({"pipe-sgd": {**RULE, "rule.warmup": study.steps // 20}, "bsp": BLOCKING})
    processes = f"--processes={context.size(full=4, short=2)}"  # a codec acts only between processes
    ours, baseline = (
        context.train(study.config, {**study.settings, **settings, **CODEC}, processes).accuracy
        for settings in tuned.values()
    )
    return Outcome(
        figure=f"{times(steps.gains())} the throughput of blocking bsp, {steps.over(overlapped_s)} of "
        f"overlapped bsp, {steps.over(server_s)} of a server; accuracy {ours:.1%} against {baseline:.1%}",
        setting=f"{testbed}; tuned MLP, reported for one seed in processes, momentum {MOMENTUM}, "
        f"{study.steps} steps, 5% synchronous",
        gains=steps.gains(),
        condition_met=baseline - ours <= 0.01,
    )


EXPERIMENT = Experiment(
    paper="Pipe-SGD",
    claim="up to 5.4x as fast as conventional training on 4 GPU hosts",
    kind="real",
    pytorch="yes",
    criterion=Criterion("throughput over blocking bsp", paper=None, condition="accuracy within 1 point"),
    differences="Our baselines also send 8 bits, so compression adds nothing to the gain.",
    run=run,
)
