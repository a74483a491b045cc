"""dPRO: replay a trace, apply the proposed fusions and partition, and check the prediction."""

import json
import statistics
from collections import defaultdict
from functools import partial
from typing import Any

from runner.pairs import turn_order

from .harness import Context, Criterion, Experiment, Outcome, Settings, Tables, Training, times

PER_LAYER: Settings = {"rule.threshold_kib": 0}


def mlp(depth: int, width: int, batch: int, steps: int, optimizer: str) -> Tables:
    return {
        "model": {"name": "mlp", "depth": depth, "width": width},
        "data": {"name": "synthetic", "samples": batch * steps, "test_samples": 32},
        "parallel": {"plan": "data-parallel", "rule": "gradient-flow"},
        "train": {"batch": batch, "optimizer": optimizer},
    }


def proposed(replay: Any, kind: str) -> tuple[str, float]:
    """The value of a proposal's last setting, and its predicted step time."""
    proposal = next(each for each in replay["proposals"] if each["kind"] == kind)
    return proposal["settings"].split("=")[-1], proposal["step_s"]


def off(ratios: list[float]) -> str:
    return f"{statistics.median(ratios) - 1:+.1%}"


def fusions(context: Context, tables: Tables, rounds: int) -> dict[str, list[float]]:
    """Ratios of step times. Each round records anew, because the machine's speed drifts."""
    train = partial(context.linked("10gbit").train, tables)
    ratios = defaultdict(list)
    for number in range(rounds):
        recorded = train(PER_LAYER)
        replay = context.json("replay", recorded.folder, "--optimize")
        messages, predicted_s = proposed(replay, "partition")
        layers = json.loads(proposed(replay, "operator fusion")[0])
        variants: dict[str, Settings] = {
            "tensors": {"rule.messages": messages},
            "both": {"rule.messages": messages, "train.fusion.layers": layers},
            "bsp": {"parallel.rule": "bsp"},
            "buckets": {"parallel.rule": "bsp", "parallel.bucket_bytes": 256 << 10},
        }
        order = turn_order(sorted(variants, reverse=True), number)
        step_s = {name: train(variants[name]).step_s for name in order}
        for name, seconds in (step_s | {"per layer": recorded.step_s}).items():
            ratios[name].append(seconds / step_s["both"])
        ratios["replay"].append(replay["averaged_step_s"] / recorded.step_s)
        ratios["medians"].append(replay["typical_step_s"] / recorded.step_s)
        ratios["prediction"].append(predicted_s / step_s["tensors"])
    return ratios


def bandwidths(context: Context, tables: Tables) -> str:
    """The errors of predicting half and twice the bandwidth."""

    def train(factor: float) -> Training:
        return context.linked(f"{200 * factor:g}mbit").train(tables, {"train.max_steps": 20})

    recorded = train(1)
    errors = []
    for factor in context.size(full=[0.5, 2], short=[0.5]):
        replay = context.json("replay", recorded.folder, f"--set=link.bandwidth=x{factor}")
        errors.append(f"{off([replay['what_if'][0]['step_s'] / train(factor).step_s])} at {factor}x")
    return " and ".join(errors)


def partition(context: Context, tables: Tables) -> str:
    train = partial(context.linked("2gbit").train, tables)
    messages, predicted_s = proposed(
        context.json("replay", train(PER_LAYER).folder, "--optimize"), "partition"
    )
    sizes, parts = zip(*(each.split("/") for each in messages.split(",")), strict=True)
    whole = ",".join(f"{size}/1" for size in sizes)
    if whole == messages:
        return "No partition is chosen"
    runs = context.paired(
        partial(train, {"rule.messages": messages}), partial(train, {"rule.messages": whole})
    )
    return (
        f"The chosen {max(map(int, parts))} parts of a wide layer give {runs.speedup()}, "
        f"with a prediction off by {off([predicted_s / each.step_s for each in runs.ours])}"
    )


def run(context: Context) -> Outcome:
    depth, width, steps, rounds = context.size(full=(32, 8192, 60, 5), short=(4, 64, 6, 1))
    deep = mlp(depth, 64, 128, steps, "sgd")
    ratios = fusions(context, deep, rounds)
    return Outcome(
        figure=f"{times(ratios['bsp'])} default bsp, {times(ratios['buckets'])} 256 KiB buckets, "
        f"{times(ratios['per layer'])} one message per layer; "
        f"operator fusion gives {times(ratios['tensors'])}. "
        f"Replay is off by {off(ratios['replay'])} ({off(ratios['medians'])} from medians), "
        "the tensor fusion's prediction by "
        f"{off(ratios['prediction'])}, and what-if by {bandwidths(context, deep)} the bandwidth. "
        f"{partition(context, mlp(2, width, 16, 10, 'adam'))}",
        setting=f"a {depth}-layer MLP, 2 hosts at 10 Gbit/s, {steps} steps, no momentum; what-if from "
        f"200 Mbit/s; partition of a layer of width {width} under Adam at 2 Gbit/s",
        gains=ratios["per layer"],
        condition_met=abs(statistics.median(ratios["replay"]) - 1) <= 0.05
        and statistics.median(ratios["bsp"]) >= 0.95,
    )


EXPERIMENT = Experiment(
    paper="dPRO",
    claim="predicts the step time within 5% in most settings, and its optimizations give up to 3.48x",
    kind="real",
    criterion=Criterion(
        "throughput over one message per layer",
        paper=3.48,
        condition="replay within 5%, and 95% of the throughput of default bsp",
    ),
    differences="The paper compiles fused operators for GPUs. One message per layer is a weak baseline, "
    "because default bsp already merges them.",
    run=run,
    chosen_after="replay of means, as in the paper, not medians; the condition on bsp; "
    "the links of the what-if and the partition, and the wide layer",
)
