"""Theano-MPI: its exchanges against a blocking all-reduce as in the paper, and against overlapped ones."""

from .harness import Context, Criterion, Experiment, Outcome
from .harness.studies import CHOSEN_AFTER, StudiedMethod

BLOCKING = "blocking all-reduce"
OVERLAPPED = ("fp16 hook", "overlapped bsp with fp16")


def run(context: Context) -> Outcome:
    asa, asa16, one_line = (
        StudiedMethod(context, "vgg16", method) for method in ("ASA", "ASA with fp16", "replicas with fp16")
    )
    gains = asa16.exchange_over(BLOCKING)
    return Outcome(
        figure=f"the exchange's speed over a blocking all-reduce on {asa.hosts}: "
        f"ASA {asa.exchange_over(BLOCKING)}, with fp16 {gains}. Speed to the accuracy over an overlapped "
        f"all-reduce, all with fp16: ASA {asa16.over(*OVERLAPPED)}, "
        f"the one line's replicas {one_line.over(*OVERLAPPED)}",
        setting=asa.setting,
        gains=gains.pooled,
    )


EXPERIMENT = Experiment(
    paper="Theano-MPI",
    claim="on 8 GPUs, ASA communicates about 3x as fast as a host-staged all-reduce, and 6x with fp16",
    kind="real",
    criterion=Criterion("the speed of ASA with fp16 over a blocking all-reduce", paper=6),
    differences="That baseline is weak: it neither overlaps nor compresses. Ours is Gloo's, and CPUs have no "
    "copies to the host for ASA to save. The one line's replicas give each whole tensor one owner, which "
    "returns float32 weights.",
    run=run,
    confirmed=False,
    chosen_after=CHOSEN_AFTER,
)
