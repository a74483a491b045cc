"""SpikePipe: the simulated speedup of separately placed tasks, and the accuracy under delay."""

from .harness import Context, Criterion, Experiment, Outcome


def run(context: Context) -> Outcome:
    simulated = context.json("bench", "spikepipe")
    traffic = [row["extra_traffic"] for row in simulated["mappings"]]
    limited = context.json("bench", "spikepipe", "--set=accelerator.extra_traffic=0.005")
    steps = context.size(full=300, short=2)
    depths = context.size(full=[(2, 2), (6, 6)], short=[(2, 2)])

    def accuracy(convolutions: int, stages: int, schedule: str) -> float:
        settings = {
            "model.convolutions": convolutions,
            "parallel.workers": stages,
            "parallel.stages": stages,
            "parallel.schedule": schedule,
            "train.batch": 64,
            "train.max_steps": steps,
        }
        return context.train("examples/spikepipe.toml", settings).accuracy

    accuracies = [
        f"{accuracy(convolutions, stages, 'spikepipe'):.1%} against "
        f"{accuracy(convolutions, stages, '1f1b'):.1%} for {convolutions + 2} layers in {stages} stages"
        for convolutions, stages in depths
    ]
    return Outcome(
        figure=f"{limited['mean_speedup']:.2f}x the throughput of whole layers with at most 0.5% more "
        f"traffic, or {simulated['mean_speedup']:.2f}x with up to {max(traffic):.1%}; "
        f"accuracy with and without delay: {', '.join(accuracies)}",
        setting="three spiking networks on 4 to 8 systolic arrays of 32 x 32; "
        f"accuracy is measured on Fashion-MNIST after {steps} steps of Adam",
        gains=[limited["mean_speedup"]],
    )


EXPERIMENT = Experiment(
    paper="SpikePipe",
    claim="1.6x the throughput of standard pipelining on average, with under 0.5% more traffic; "
    "no loss of accuracy for small networks, and under 10% for large ones",
    kind="simulated",
    criterion=Criterion("throughput within the paper's traffic", paper=1.6),
    differences="The networks, the array size and the heuristic are our reconstruction. "
    "It moves whole error and weight-gradient tasks, and sends their operands as dense float32.",
    run=run,
)
