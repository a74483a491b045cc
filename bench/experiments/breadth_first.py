"""Breadth-First: a looped pipeline against the depth-first order, with and without sharding."""

from functools import partial
from statistics import median

from .harness import Context, Criterion, Experiment, Outcome, Paired, Tables, Training

SHARDS = ["none", "zero-3"]


def median_step_s(runs: list[Training]) -> float:
    return median(each.step_s for each in runs)


def run(context: Context) -> Outcome:
    width = context.size(full=512, short=16)
    tables: Tables = {
        "model": {"name": "mlp", "depth": 8, "width": width},
        "data": {"name": "synthetic", "samples": 4096},
        "parallel": {"plan": "equal-layers", "replicas": 2, "chunks": 2, "microbatches": 4},
        "train": {"batch": 512, "lr": 0.01},
    }

    def train(schedule: str, shard: str) -> Training:
        settings = context.timed_steps(6) | {"parallel.schedule": schedule, "parallel.shard": shard}
        return context.linked("1gbit", hosts=4).train(tables, settings)

    plain, sharded = (
        context.paired(partial(train, "breadth-first", shard), partial(train, "1f1b-interleaved", shard))
        for shard in SHARDS
    )
    best = Paired(
        min(plain.ours, sharded.ours, key=median_step_s),
        min(plain.baseline, sharded.baseline, key=median_step_s),
    )
    return Outcome(
        figure=f"{best.speedup()} the throughput of 1f1b-interleaved, each with its faster sharding; "
        f"{sharded.speedup()} if both need ZeRO-3",
        setting=f"an MLP of width {width}, 2 pipelines of 2 hosts at 1 Gbit/s, 2 chunks, 4 microbatches",
        gains=best.ratios(),
    )


EXPERIMENT = Experiment(
    paper="Breadth-First",
    claim="up to 1.43x the throughput of Megatron-LM, for a 52B model at a small batch size per GPU",
    kind="real",
    criterion=Criterion("throughput over 1f1b-interleaved, each at its best", paper=1.43),
    differences="Our depth-first baseline overlaps messages with computing; the paper's does not.",
    run=run,
)
