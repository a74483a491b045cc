"""FTPipeHD: a pipeline that measures a slow host and moves layers off it, against fixed partitions."""

from dataclasses import dataclass
from functools import partial
from pathlib import Path
from statistics import median
from tempfile import mkdtemp
from time import perf_counter

from runner.limits import CpuQuota, cpu_quota
from runner.links import linked_namespaces
from runner.pairs import alternate, paired_ratios
from runner.processes import Channel, Job, Processes

from .harness import Context, Criterion, Experiment, Outcome, Tables, times
from .harness.network import Network

RATE = "1gbit"
SLOW_HOST = 2
SLOW_SHARE = 0.1  # of a core
SETTLING_STEPS = 50  # replanning measures 20 steps, and then another 20 under its new plan


@dataclass(frozen=True)
class Side:
    hosts: int
    parallel: dict[str, object]
    untimed_steps: int = 6


@dataclass(frozen=True)
class Timing:
    untimed_s: float  # from the end of the first step
    step_s: float  # the mean of the later ones


SIDES = {
    # With a stage on every host, as in the paper. Otherwise the planner may leave the slow one idle.
    "ours": Side(3, {"plan": "ftpipehd", "replan": "online", "policy": "aggregate"}, SETTLING_STEPS),
    "fast hosts": Side(2, {"plan": "pipedream"}),
    "unaware": Side(3, {"plan": "pipedream"}),
}


def _run_under(quota: CpuQuota, job: Job, channel: Channel) -> None:
    quota.enter()
    job(channel)


def measure(context: Context, side: Side) -> Timing:
    """The quota starts after the first step, because loading libtorch under it only takes long."""
    width, batch, untimed, seconds = context.size(full=(16, 32, side.untimed_steps, 3), short=(2, 4, 2, 0))
    cluster = context.write("network.json", Network(RATE, side.hosts, 1, 1).cluster())
    layout = {"workers": side.hosts, "stages": side.hosts, "replicas": 1, "threads": 1, "pin_threads": False}
    tables: Tables = {
        "model": {"name": "resnet18", "width": width},
        "data": {"name": "synthetic", "samples": 1 << 20},
        "parallel": {"schedule": "pipedream", "cluster": str(cluster), **layout, **side.parallel},
        "train": {"batch": batch, "lr": 0.001},
    }
    millrace = context.millrace
    with linked_namespaces(RATE, side.hosts) as spaces, cpu_quota("slow") as quota:
        jobs = millrace.jobs(tables, Path(mkdtemp(dir=context.scratch)), side.hosts, spaces)
        if side.hosts > SLOW_HOST:
            jobs[SLOW_HOST] = partial(_run_under, quota, jobs[SLOW_HOST])
        with Processes(jobs, millrace.log, millrace.timeout_s) as processes:
            steps = (perf_counter() for event in processes.events() if event["event"] == "step")
            ends = [next(steps)]
            quota.limit(SLOW_SHARE)
            while len(ends) <= untimed or ends[-1] - ends[untimed - 1] < seconds:
                ends.append(next(steps))
            quota.lift()  # so that the process ends at once
    return Timing(ends[untimed - 1] - ends[0], (ends[-1] - ends[untimed - 1]) / (len(ends) - untimed))


def run(context: Context) -> Outcome:
    runs = alternate({name: partial(measure, context, side) for name, side in SIDES.items()}, context.rounds)
    unaware, fast = (
        paired_ratios(runs["ours"], runs[name], lambda run: run.step_s) for name in ("unaware", "fast hosts")
    )
    return Outcome(
        figure=f"{times(fast)} the throughput of the two fast hosts alone, and {times(unaware)} that of "
        f"PipeDream's partition over all three; not counting the first {SETTLING_STEPS} steps, which take "
        f"{median(each.untimed_s for each in runs['ours']):.1f} s",
        setting="ResNet-18 of width 16, random images, batch 32, 3 hosts at 1 Gbit/s; a control group holds "
        f"the last to {SLOW_SHARE:.0%} of a core, which the run must find out",
        gains=unaware,
        condition_met=median(fast) >= 0.95,
    )


EXPERIMENT = Experiment(
    paper="FTPipeHD",
    claim="6.8x as fast as PipeDream when the best device is 10x as fast as the worst",
    kind="real",
    criterion=Criterion(
        "throughput over PipeDream's partition",
        paper=6.8,
        condition="95% of the throughput of the fast hosts alone",
    ),
    differences="The paper has edge devices. Its baseline is weak: a user who knows the slow host can "
    "leave it out, and gives up only 5% of the capacity.",
    run=run,
)
