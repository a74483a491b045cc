"""BLASX: a tiled matrix product on unequal devices that are too small for its operands."""

from .harness import Context, Criterion, Experiment, Outcome

LINEAR_SPEEDUP = 1.5  # of two devices with speeds 2:1


def run(context: Context) -> Outcome:
    answer = context.json("bench", "out-of-core", f"--repeats={context.rounds}")
    caches = {row["config"]["cache"]: row for row in answer["settings"]}
    saving = caches["none"]["host_bytes"] / caches["peer"]["host_bytes"]
    return Outcome(
        figure=f"{caches['peer']['efficiency']:.0%} of linear speedup; the tile caches cut host traffic "
        f"{saving:.1f}-fold",
        setting=f"matrices of {answer['size']} x {answer['size']}, two devices of speeds 2:1",
        gains=[LINEAR_SPEEDUP * caches["peer"]["efficiency"]],
    )


EXPERIMENT = Experiment(
    paper="BLASX",
    claim="linear speedup on several unequal GPUs; at least 1.25x the speed of cuBLAS-XT, with less traffic",
    kind="emulated",
    criterion=Criterion("speed over the faster device", paper=LINEAR_SPEEDUP),
    differences="Our devices are throttled CPU threads with private memory. The baseline for traffic is "
    "the same code without tile caches, not cuBLAS-XT.",
    run=run,
)
