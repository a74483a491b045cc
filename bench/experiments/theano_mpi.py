"""Theano-MPI: its exchanges by time to an accuracy, as bench/time_to_accuracy.py has published it."""

from until.published import gains, published_links

from .harness import Context, Criterion, Experiment, Outcome, times


def run(_: Context) -> Outcome:
    (link,) = published_links("theano-mpi")
    ratios = gains(link, "asa with fp16", "host-staged")
    return Outcome(
        figure=f"asa reaches 80% accuracy {times(gains(link, 'asa', 'host-staged'))} as fast as MPI's "
        f"all-reduce, and {times(ratios)} with fp16; EASGD {times(gains(link, 'EASGD', 'overlapped bsp'))} "
        "as fast as bsp",
        setting=f"[A narrow VGG-16](time-to-accuracy.md), 2 hosts at {link['mbit']} Mbit/s, momentum 0.9",
        gains=ratios,
    )


EXPERIMENT = Experiment(
    paper="Theano-MPI",
    claim="on 8 GPUs, ASA communicates about 3x as fast as a host-staged all-reduce, and 6x with fp16",
    kind="real",
    criterion=Criterion("speed to the accuracy of asa with fp16 over MPI's all-reduce", paper=None),
    differences="Our times include computation, and CPUs have no copies to the host for ASA to save.",
    run=run,
    confirmed=False,
    chosen_after="batch norm",
)
