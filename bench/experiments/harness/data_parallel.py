"""Times data-parallel steps in real processes, over throttled links."""

from dataclasses import dataclass
from functools import partial
from statistics import median

from runner.pairs import alternate, paired_ratios
from runner.processes import RunError
from runner.program import Tables

from .context import Context, Settings, Training

UNTIMED_STEPS = 2
BLOCKING: Settings = {"parallel.bucket_bytes": 0}
BUCKET_KIB = [0, 128, 256, 512]  # the ResNet has about 700 KiB of gradients


def mean_step_s(run: Training) -> float:
    """Of the slowest rank. The run's own figure is a typical step, which can omit occasional exchanges."""
    means = []
    for rank in run.trace["ranks"]:
        ends = [event["end_s"] for event in rank["events"] if "STEP" in event["action"]]
        if len(ends) != run.trace["num_steps"] or len(ends) <= UNTIMED_STEPS:
            raise RunError(f"cannot time {run.trace['num_steps']} steps from {len(ends)} updates of a rank")
        means.append((ends[-1] - ends[UNTIMED_STEPS - 1]) / (len(ends) - UNTIMED_STEPS))
    return float(max(means))


def resnet(context: Context, replicas: int, steps: int) -> Tables:
    """It has few parameters for its computation, so that sending them takes little of the shared cores."""
    steps = UNTIMED_STEPS + context.size(full=steps, short=2)
    batch = replicas * context.size(full=16, short=2)
    return {
        "model": {"name": "resnet18", "width": 8},
        "data": {"name": "synthetic", "samples": steps * batch, "test_samples": batch},
        "parallel": _layout(replicas),
        "train": {"batch": batch, "lr": 0.001, "batch_norm": "per_replica"},  # as under the other rules
    }


def gpt(context: Context, replicas: int, steps: int) -> Tables:
    """Its blocks exceed 1 MiB, so that ZeRO gathers and frees them one at a time."""
    steps = UNTIMED_STEPS + context.size(full=steps, short=1)
    return {
        "model": {"name": "gpt", "layers": context.size(full=4, short=1), "width": 192, "length": 32},
        "data": {"name": "text", "length": 32, "test_share": 0.005},
        "parallel": _layout(replicas),
        "train": {"batch": 4 * replicas, "max_steps": steps, "optimizer": "adam", "lr": 1e-4},
    }


def _layout(replicas: int) -> dict[str, object]:
    return {"workers": replicas, "stages": 1, "replicas": replicas, "microbatches": 1, "threads": 1}


@dataclass(frozen=True)
class StepTimes:
    """Of a method and its baseline, one of each per round."""

    ours: list[float]
    baseline: list[float]

    def gains(self, without_s: float = 0) -> list[float]:
        return paired_ratios(self.ours, self.baseline, lambda seconds: seconds - without_s)

    def over(self, other_s: float) -> str:
        """The method's throughput over that of a third run."""
        return f"{other_s / median(self.ours):.2f}x"


@dataclass(frozen=True)
class Testbed:
    """Hosts that train the ResNet. All-reduces are rings, unless a run names another collective."""

    link: Context
    tables: Tables
    compute_s: float  # a step of the same workers as threads of one process
    description: str

    @classmethod
    def of(
        cls,
        context: Context,
        ratio: float,
        *,
        hosts: int = 4,
        workers_per_host: int = 1,
        processes_per_host: int = 1,
        steps: int = 16,
    ) -> "Testbed":
        """Sets the links' rate so that a float32 ring between the hosts takes `ratio` times `compute_s`."""
        hosts = context.size(full=hosts, short=2)
        tables = resnet(context, hosts * workers_per_host, steps)
        local = context.train(tables)
        ring_bytes = 2 * (hosts - 1) / hosts * local.read("plan.json")["memory"][0]["gradient_bytes"]
        mbit = max(1, round(8e-6 * ring_bytes / (ratio * local.step_s)))
        link = context.linked(f"{mbit}mbit", hosts, workers_per_host, processes_per_host)
        each = f" of {workers_per_host} workers" if workers_per_host > 1 else ""
        description = f"narrow ResNet-18, {hosts} hosts{each}, {mbit} Mbit/s (link ratio {ratio:g})"
        return cls(link, tables, local.step_s, description)

    def step_s(self, settings: Settings) -> float:
        seconds = mean_step_s(self.link.train(self.tables, {"parallel.collective": "ring", **settings}))
        self.link.record(settings, mean_step_s=seconds)
        return seconds

    def tuned_bsp(self, settings: Settings | None = None) -> Settings:
        """Adds the fastest bucket size. Small buckets overlap more, but each message takes CPU time."""
        sizes = self.link.size(full=BUCKET_KIB, short=BUCKET_KIB[-1:])
        candidates = [{**(settings or {}), "parallel.bucket_bytes": 1024 * kib} for kib in sizes]
        return min(candidates, key=self.step_s)

    def paired(self, ours: Settings, baseline: Settings) -> StepTimes:
        runs = {"ours": partial(self.step_s, ours), "baseline": partial(self.step_s, baseline)}
        return StepTimes(**alternate(runs, self.link.rounds))

    def __str__(self) -> str:
        return self.description
