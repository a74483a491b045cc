"""Theano-MPI: its exchanges by time to an accuracy, as bench/time_to_accuracy.py has published it."""

from until.published import link_name, published

from .harness import Context, Criterion, Experiment, Outcome, times

MBIT = 1000


def run(_: Context) -> Outcome:
    results = published("vgg16")
    baseline = results.with_method("overlapped bsp")
    gains = {
        method: results.gains(results.with_method(method), baseline, MBIT)
        for method in ("asa", "asa with fp16", "EASGD")
    }
    return Outcome(
        figure=f"speed to {results.study.target:.0%} accuracy over overlapped bsp: "
        + ", ".join(f"{method} {times(each)}" for method, each in gains.items()),
        setting=f"[A narrow VGG-16](time-to-accuracy.md), 2 hosts at {link_name(MBIT)}, momentum 0.9",
        gains=gains["asa with fp16"],
    )


EXPERIMENT = Experiment(
    paper="Theano-MPI",
    claim="on 8 GPUs, ASA communicates about 3x as fast as a host-staged all-reduce, and 6x with fp16",
    kind="real",
    criterion=Criterion("speed to the accuracy of asa with fp16 over overlapped bsp", paper=None),
    differences="Our times include computation, the backend is Gloo, and CPUs have no copies to the host for "
    "ASA to save.",
    run=run,
    confirmed=False,
    sound_baseline="bsp overlaps its all-reduce with the backward pass",
    chosen_after="the initial weights and the target, from a trial in PyTorch",
)
