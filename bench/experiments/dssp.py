"""DSSP: the time to an accuracy beside a permanent straggler, against fixed bounds on staleness."""

from statistics import median

from .harness import Context, Criterion, Experiment, Outcome, Settings
from .harness.accuracy import MOMENTUM, SGD, Candidates, Study, median_time, speedups

RULES: Candidates = {
    "DSSP": {"parallel.rule": "dssp"},
    "uncapped DSSP": {"parallel.rule": "dssp", "rule.cap": False},
    "BSP": {"parallel.rule": "server-sync"},
    "SSP(3)": {"parallel.rule": "server-bounded", "rule.staleness": 3},
    "SSP(15)": {"parallel.rule": "server-bounded", "rule.staleness": 15},
    "ASP": {"parallel.rule": "server-async"},
}
STRAGGLER: Settings = {"emulate.speeds": [1.0, 0.5], "parallel.deal": "on-demand", "train.batch": 256}


def run(context: Context) -> Outcome:
    target = context.size(full=0.83, short=0.0)
    study = Study.of(context, {**SGD, **STRAGGLER}, replicas=2, steps=200)
    seconds = study.seconds_to(target, study.tuned(RULES))
    durations = ", ".join(f"{name} {median_time(each)}" for name, each in seconds.items())
    fixed_s = (median(seconds["SSP(3)"]) + median(seconds["SSP(15)"])) / 2
    return Outcome(
        figure=f"time to {target:.0%} accuracy: {durations}",
        setting=f"tuned MLP, momentum {MOMENTUM}, 2 workers, one always at half speed, bounds 3 to 15",
        gains=speedups(seconds["DSSP"], seconds["BSP"]),
        condition_met=median(seconds["DSSP"]) <= fixed_s,
    )


EXPERIMENT = Experiment(
    paper="DSSP",
    claim="on mixed GPUs it reaches a given accuracy much earlier than SSP and BSP, and about as "
    "early as ASP",
    kind="emulated",
    criterion=Criterion("speed to the target over BSP", paper=None, condition="at most SSP's mean time"),
    differences="Training is real, but the straggler sleeps. Short runs favour large bounds.",
    run=run,
    confirmed=False,
)
