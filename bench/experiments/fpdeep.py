"""FPDeep: the simulated balance and scaling of VGG-16 on a chain of FPGAs."""

from .harness import Context, Criterion, Experiment, Outcome


def run(context: Context) -> Outcome:
    width = context.size(full=64, short=8)
    rows = context.json(
        "map",
        "examples/vgg16.toml",
        "--hardware=examples/hardware/fpga_chain.toml",
        settings={"model.width": width},
    )["scaling"]
    return Outcome(
        figure=f"{rows[-1]['speedup']:.1f}x on {rows[-1]['devices']} devices; the largest load is at most "
        f"{max(row['imbalance'] for row in rows):.3f} of the mean, against "
        f"{max(row['whole_device_imbalance'] for row in rows):.2f} with whole devices",
        setting=f"VGG-16 of width {width} at 224 x 224, on 10 to 100 FPGAs with links of 250 Gbit/s",
        gains=[rows[-1]["speedup"]],
    )


EXPERIMENT = Experiment(
    paper="FPDeep",
    claim="linear scaling to 100 FPGAs with links of 250 Gbit/s",
    kind="simulated",
    criterion=Criterion("throughput over one device", paper=100),
    differences="An analytic model of computation and links, which is our reconstruction. "
    "Off-chip memory takes no time, and energy is not modelled.",
    run=run,
)
