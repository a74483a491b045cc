"""dPRO: replay a trace, apply the proposed tensor and operator fusions, and check the prediction."""

import json
import statistics
from functools import partial

from speed.timing import alternate

from .harness import Context, Criterion, Experiment, Outcome, Paired, Settings, Tables, times


def run(context: Context) -> Outcome:
    depth, steps = context.size(full=(32, 60), short=(4, 6))
    tables: Tables = {
        "model": {"name": "mlp", "depth": depth, "width": 64},
        "data": {"name": "synthetic", "samples": 128 * steps, "test_samples": 32},
        "parallel": {"plan": "data-parallel", "rule": "gradient-flow"},
        "train": {"batch": 128},
    }
    train = partial(context.linked("10gbit").train, tables)
    per_layer = {"rule.threshold_kib": 0}
    replay = context.json("replay", train(per_layer).folder, "--optimize")
    proposals = {each["kind"]: each for each in replay["proposals"]}
    messages, layers = (
        proposals[kind]["settings"].split("=")[-1] for kind in ("partition", "operator fusion")
    )
    variants: dict[str, Settings] = {
        "per layer": per_layer,
        "tensors": {"rule.messages": messages},
        "both": {"rule.messages": messages, "train.fusion.layers": json.loads(layers)},
        "halves": {"rule.messages": ",".join(f"{each.split('/')[0]}/2" for each in messages.split(","))},
        "bsp": {"parallel.rule": "bsp"},
    }
    runs = alternate({name: partial(train, each) for name, each in variants.items()}, context.rounds)

    def gains(ours: str, baseline: str) -> list[float]:
        return Paired(runs[ours], runs[baseline]).ratios()

    replay_error = replay["typical_step_s"] / replay["measured_step_s"] - 1
    error = proposals["partition"]["step_s"] / statistics.median(each.step_s for each in runs["tensors"]) - 1
    return Outcome(
        figure=f"{times(gains('both', 'per layer'))} one message per layer, {times(gains('both', 'bsp'))} "
        f"default bsp; operator fusion contributes {times(gains('both', 'tensors'))}, and halving each "
        f"message {times(gains('halves', 'tensors'))}. Replay is off by {replay_error:+.1%}, "
        f"the tensor fusion's prediction by {error:+.1%}",
        setting=f"a {depth}-layer MLP, 2 hosts at 10 Gbit/s, {steps} steps, no momentum",
        gains=gains("both", "per layer"),
        condition_met=abs(replay_error) <= 0.05,
    )


EXPERIMENT = Experiment(
    paper="dPRO",
    claim="predicts the step time within 5% in most settings, and its optimizations give up to 3.48x",
    kind="real",
    pytorch="yes",
    criterion=Criterion("throughput over one message per layer", paper=3.48, condition="replay within 5%"),
    differences="The paper compiles fused operators for GPUs.",
    run=run,
)
