"""FlexFlow: a searched strategy against data parallelism, and the cost model against real runs."""

import json
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import partial
from itertools import combinations
from pathlib import Path
from statistics import mean, median

from runner.pairs import alternate
from runner.processes import Processes
from runner.program import Tables
from runner.timing import Length, Training

from .harness import Context, Criterion, Experiment, Outcome

LENET: Tables = {
    "model": {"name": "lenet"},
    "parallel": {"workers": 2, "threads": 1, "schedule": "1f1b", "microbatches": 1, "rule": "bsp"},
    "train": {"batch": 128, "lr": 0.01, "momentum": 0.9},
}
BLOCKS = [["conv1", "relu1", "pool1"], ["conv2", "relu2", "pool2"], ["flatten", "fc1", "relu3", "fc2"]]
SPLITS: dict[str, dict[str, object]] = {
    "whole": {},
    "samples": {"samples": 2},
    "rows": {"rows": 2},
    "channels": {"channels": 2},
    "first": {"ranks": [0]},
    "second": {"ranks": [1]},
}
Timing = tuple[float, list[float]]  # seconds per step: predicted, and measured in each turn
Strategy = tuple[str, str, str]  # a split for each block
STRATEGIES: list[Strategy] = [
    ("samples", "samples", "channels"),
    ("first", "second", "first"),
    ("whole", "whole", "whole"),
    ("samples", "samples", "samples"),
    ("rows", "rows", "whole"),
    ("channels", "channels", "channels"),
    ("samples", "whole", "whole"),
    ("whole", "samples", "second"),
    ("whole", "whole", "channels"),
    ("rows", "channels", "samples"),
]


def endless_run(strategy: Strategy, folder: Path) -> Tables:
    splits = [
        {"layer": layer, **SPLITS[name]}
        for block, name in zip(BLOCKS, strategy, strict=True)
        for layer in block
    ]
    plan = {
        "stages": [{"layers": [split["layer"] for split in splits], "ranks": [0, 1]}],
        "split_parts": 2,
        "layer_splits": splits,
    }
    (folder / "plan.json").write_text(json.dumps(plan))
    return LENET | {
        "data": {"name": "synthetic", "samples": 1 << 20},
        "parallel": LENET["parallel"] | {"plan": str(folder / "plan.json"), "split": "tensor"},
    }


def time_strategies(context: Context, strategies: Sequence[Strategy]) -> list[Timing]:
    """The runs share one profile. They take turns of a few steps, because a machine's speed drifts."""
    millrace = context.millrace
    predicted, turns = [], {}
    with ExitStack() as stack:
        for strategy in strategies:
            folder = context.scratch / "-".join(strategy)
            folder.mkdir()
            jobs = millrace.jobs(endless_run(strategy, folder), folder)
            processes = stack.enter_context(Processes(jobs, millrace.log, millrace.timeout_s))
            turns[folder.name] = partial(Training(processes, batch=1).measure, Length(seconds=0))
            turns[folder.name]()  # warms it up, and pauses it
            predicted.append(json.loads((folder / "run/prediction.json").read_text())["step_s"])
        rounds = alternate(turns, context.size(full=48, short=1))
    measured = [[1 / turn.samples_per_s for turn in own] for own in rounds.values()]
    return list(zip(predicted, measured, strict=True))


def quickest_quarter(seconds: Sequence[float]) -> float:
    """The profiler's statistic, which leaves out the times when other programs slowed a core."""
    return mean(sorted(seconds)[: max(1, len(seconds) // 4)])


def accuracy_of(timings: Sequence[Timing], statistic: Callable[[Sequence[float]], float]) -> str:
    pairs = [(predicted, statistic(turns)) for predicted, turns in timings]
    tau = mean(1.0 if (a[0] - b[0]) * (a[1] - b[1]) > 0 else -1.0 for a, b in combinations(pairs, 2))
    error = max(abs(predicted / measured - 1) for predicted, measured in pairs)
    return f"within {error:.0%}, Kendall's tau {tau:.2f}"


def run(context: Context) -> Outcome:
    train = partial(context.linked("1gbit").train, LENET)
    runs = context.paired(
        partial(train, context.timed_steps(12) | {"parallel.plan": "flexflow"}),
        partial(train, context.timed_steps(12) | {"parallel.plan": "data-parallel"}),
    )
    workers = sum(len(stage["ranks"]) for stage in runs.ours[-1].read("plan.json")["stages"])
    timings = time_strategies(context, context.size(full=STRATEGIES, short=STRATEGIES[:2]))
    return Outcome(
        figure=f"{runs.speedup()} the throughput of data parallelism; {len(timings)} strategies on two "
        f"threads predicted {accuracy_of(timings, quickest_quarter)}, in the quickest quarter of their steps "
        f"(median step: {accuracy_of(timings, median)})",
        setting=f"LeNet, batch 128, momentum 0.9, 2 hosts at 1 Gbit/s, of which the plan uses {workers}",
        gains=runs.ratios(),
    )


EXPERIMENT = Experiment(
    paper="FlexFlow",
    claim="up to 3.8x the throughput of earlier approaches, over six networks on up to 64 GPUs",
    kind="real",
    criterion=Criterion("throughput over data parallelism", paper=3.8),
    differences="Ours is one small network. The paper's figure is its best case.",
    run=run,
    chosen_after="the cost model's terms for copies and repeated work; the quickest quarter of 48 turns",
)
