"""GPipe: throughput over the number of stages, with activation checkpointing."""

from functools import partial

from runner.program import Tables

from .harness import Context, Criterion, Experiment, Outcome
from .harness.profiles import profile, transformer
from .harness.simulation import Cluster, Simulation


def simulated_speedups(context: Context) -> str:
    """At the paper's size, on 2, 4 and 8 stages."""
    layers = transformer(blocks=48, width=2048, length=1024)
    batch = 32

    def step_s(stages: int, microbatches: int) -> float:
        costs = profile(layers, batch // microbatches, flops_per_s=50e12)
        model = Simulation(context, costs, Cluster(1, stages, host_bytes_per_s=70e9))
        schedule = ["--schedule=gpipe", "--recompute=stage", f"--microbatches={microbatches}"]
        return model.step_s(model.plan("--planner=equal-time", f"--stages={stages}", *schedule), batch)

    baseline_s = step_s(stages=2, microbatches=1)
    return ", ".join(f"{baseline_s / step_s(stages, batch):.1f}x" for stages in (2, 4, 8))


def run(context: Context) -> Outcome:
    width, length, steps = context.size(full=(128, 128, 6), short=(8, 8, 2))
    tables: Tables = {
        "model": {"name": "gpt", "layers": 4, "width": width, "heads": 4, "length": length},
        "data": {"name": "text", "path": "/usr/share/common-licenses/GPL-3", "length": length},
        "parallel": {
            "workers": 2,
            "threads": 1,
            "plan": "equal-time",
            "stages": 2,
            "schedule": "gpipe",
            "recompute": "stage",
        },
        "train": {"batch": 32, "optimizer": "adam", "lr": 0.001, "max_steps": steps},
    }
    runs = context.paired(
        partial(context.train, tables, {"parallel.microbatches": 32}),
        partial(context.train, tables, {"parallel.microbatches": 1}),
    )
    return Outcome(
        figure=f"{runs.speedup()} on 2 stages; simulated with 48 blocks: {simulated_speedups(context)}",
        setting=f"4 transformer blocks of width {width}, one core per stage, Adam; both sides recompute",
        gains=runs.ratios(),
    )


EXPERIMENT = Experiment(
    paper="GPipe",
    claim="a transformer with 32 microbatches has 1.8x, 3.4x, 6.3x on 2, 4 and 8 TPUs, relative to "
    "2 TPUs with one microbatch",
    kind="real",
    criterion=Criterion("throughput of 32 microbatches over one, on 2 stages", paper=1.8),
    differences="The real model is far smaller, and the microbatch size also changes its kernels' speed.",
    run=run,
    confirmed=False,
)
