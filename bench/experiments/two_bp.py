"""2BP: 1F1B with weight gradients in the pipeline bubbles, against 1F1B."""

from functools import partial

from .harness import Context, Criterion, Experiment, Outcome, Tables
from .harness.profiles import profile, transformer
from .harness.simulation import Cluster, Simulation


def run(context: Context) -> Outcome:
    cluster = Cluster(hosts=1, per_host=4, host_bytes_per_s=200e9)
    layers = transformer(blocks=32, width=4096, length=1024)
    llama = Simulation(context, profile(layers, samples=1, flops_per_s=150e12, element_bytes=2), cluster)
    simulated = llama.pipeline_s("1f1b", 4) / llama.pipeline_s("2bp-1f1b-1", 4)

    width = context.size(full=256, short=16)
    tables: Tables = {
        "model": {"name": "gpt", "layers": 4, "width": width, "heads": 4, "length": 64, "dropout": 0.0},
        "data": {"name": "text", "length": 64},
        "parallel": {"workers": 2, "threads": 1, "stages": 2, "plan": "equal-time", "microbatches": 2},
        "train": {"batch": 8, "lr": 0.001, "max_steps": context.size(full=12, short=2)},
    }
    runs = context.paired(
        partial(context.train, tables, {"parallel.schedule": "2bp-1f1b-1"}),
        partial(context.train, tables, {"parallel.schedule": "1f1b"}),
    )
    return Outcome(
        figure=f"{runs.speedup()} the throughput of 1f1b; {simulated:.2f}x simulated at the paper's size",
        setting=f"a 4-block GPT of width {width}, 2 stages, 2 microbatches",
        gains=runs.ratios(),
    )


EXPERIMENT = Experiment(
    paper="2BP",
    claim="1.70x the throughput of the same schedule without 2BP, for a 7B transformer on 4 GPUs",
    kind="real",
    criterion=Criterion("throughput over 1f1b", paper=1.7),
    differences="Two stages have a smaller bubble to fill than the paper's four.",
    run=run,
)
