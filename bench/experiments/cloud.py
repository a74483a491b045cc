"""Mungoli's survey: the simulated savings of spot machines and of autoscaling."""

from .harness import Context, Criterion, Experiment, Outcome

CLUSTER = "--cluster=examples/cloud.toml"


def run(context: Context) -> Outcome:
    length = ["--steps=500000", "--batch=256", "--deadline-hours=12"]
    costs = context.json("cost", "examples/profile.json", CLUSTER, *length)
    on_demand = min(
        offer["cost"]
        for offer in costs["offers"]
        if offer["market"] == "on-demand" and offer["p95_s"] <= 12 * 3600
    )
    load = ["--service-s=0.1", "--load=10,30,90,30,10"]
    scaled, peak, _ = context.json("autoscale", CLUSTER, *load)["policies"]
    return Outcome(
        figure=f"the cheapest plan costs {costs['cheapest']['cost'] / on_demand:.2f}x the best on demand; "
        f"autoscaling costs {scaled['cost'] / peak['cost']:.2f}x the machines for the peak, "
        f"with a 99th percentile of {scaled['p99_s']:.1f} s against {peak['p99_s']:.1f} s",
        setting="a made-up profile and prices, spot at 35% with 0.1 interruptions per machine-hour, "
        "a deadline of 12 hours; 10 to 90 requests of 0.1 s per second",
        gains=[on_demand / costs["cheapest"]["cost"]],
    )


EXPERIMENT = Experiment(
    paper="Mungoli",
    claim="no figure: a survey of distributed training and serving in the cloud",
    kind="simulated",
    criterion=Criterion("cost on demand over the cheapest", paper=None),
    differences="The survey gives no method. The cost model and the autoscaler are our own.",
    run=run,
    confirmed=False,
)
