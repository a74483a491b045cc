"""FlexFlow: a searched strategy against data parallelism, and the cost model against real runs."""

from functools import partial
from itertools import combinations
from statistics import mean

from speed.program import Tables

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
STRATEGIES = [  # a split for each block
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


def predicted_and_measured_s(context: Context, strategy: tuple[str, ...]) -> tuple[float, float]:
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
    settings = {"parallel.plan": context.write("plan.json", plan), "parallel.split": "tensor"}
    training = context.train(LENET, context.timed_steps(16) | settings)
    return training.read("prediction.json")["step_s"], training.step_s


def cost_model_accuracy(context: Context) -> str:
    strategies = context.size(full=STRATEGIES, short=STRATEGIES[:2])
    pairs = [predicted_and_measured_s(context, strategy) for strategy in strategies]
    tau = mean(1.0 if (a[0] - b[0]) * (a[1] - b[1]) > 0 else -1.0 for a, b in combinations(pairs, 2))
    error = max(abs(predicted / measured - 1) for predicted, measured in pairs)
    return f"{len(pairs)} strategies on two threads predicted within {error:.0%}, Kendall's tau {tau:.2f}"


def run(context: Context) -> Outcome:
    train = partial(context.linked("1gbit").train, LENET)
    runs = context.paired(
        partial(train, context.timed_steps(12) | {"parallel.plan": "flexflow"}),
        partial(train, context.timed_steps(12) | {"parallel.plan": "data-parallel"}),
    )
    workers = sum(len(stage["ranks"]) for stage in runs.ours[-1].read("plan.json")["stages"])
    return Outcome(
        figure=f"{runs.speedup()} the throughput of data parallelism; {cost_model_accuracy(context)}",
        setting=f"LeNet, batch 128, momentum 0.9, 2 hosts at 1 Gbit/s, of which the plan uses {workers}",
        gains=runs.ratios(),
    )


EXPERIMENT = Experiment(
    paper="FlexFlow",
    claim="up to 3.8x the throughput of earlier approaches, over six networks on up to 64 GPUs",
    kind="real",
    pytorch="yes",
    criterion=Criterion("throughput over data parallelism", paper=3.8),
    differences="Ours is one small network. The paper's figure is its best case.",
    run=run,
)
