"""BitPipe: two V-shaped pipelines in opposite directions, against other synchronous schedules."""

from .harness import Context, Criterion, Experiment, Outcome
from .harness.profiles import profile, transformer
from .harness.simulation import Cluster, Simulation


def run(context: Context) -> Outcome:
    cluster = Cluster(hosts=1, per_host=8, host_bytes_per_s=200e9)
    layers = transformer(blocks=64, width=2560, length=512)
    bert = Simulation(context, profile(layers, samples=4, flops_per_s=150e12, element_bytes=2), cluster)
    ours_s = bert.pipeline_s("bitpipe", 8)
    baselines = ["1f1b", "1f1b-interleaved", "chimera"]
    speedups = {name: bert.pipeline_s(name, 8) / ours_s for name in baselines}
    return Outcome(
        figure=", ".join(f"{speedup:.2f}x {name}" for name, speedup in speedups.items()),
        setting=f"64 transformer blocks of width 2560, 8 microbatches of 4, 150 TFLOP/s, {cluster}",
        gains=[min(speedups.values())],
    )


EXPERIMENT = Experiment(
    paper="BitPipe",
    claim="1.05x to 1.28x the throughput of the best synchronous schedules, for BERT and GPT on up "
    "to 32 GPUs",
    kind="simulated",
    criterion=Criterion("throughput over the best baseline", paper=1.05),
    differences="Our blocks are equal, and messages cost no compute time. "
    "The paper also compares with MixPipe.",
    run=run,
)
