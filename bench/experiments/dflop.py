"""DFLOP: planned layouts and balanced microbatches, against one shared layout with random microbatches."""

from functools import partial

from .harness import Context, Criterion, Experiment, Outcome, Paired, Settings, Training

SMALL: Settings = {
    "model.layers": 1,
    "model.encoder_layers": 1,
    "data.images": "synthetic",
    "data.max_images": 4,
    "data.max_words": 16,
    "train.batch": 8,
}
IN_ORDER: Settings = {"parallel.assignment": "in-order"}
DATA_PARALLEL: Settings = {"parallel.plan": "data-parallel"}


def simulated_gain(context: Context) -> float:
    """Over planner auto with random microbatches, on devices too small for the whole model's state."""
    workers = context.size(full=8, short=2)
    level = {"size": workers, "bandwidth_bytes_per_s": 1e9, "latency_s": 5e-6}
    common: Settings = {
        "model.width": 256,
        "data.max_images": 8,
        "data.max_words": 64,
        "parallel.cluster": context.write("small.json", {"device": {"memory_bytes": 48e6}, "level": [level]}),
        "parallel.workers": workers,
        "parallel.threads": 1,
        "parallel.schedule": "1f1b",
        "parallel.rule": "bsp",
        "parallel.shard": "none",
        "parallel.recompute": "none",
        **(SMALL if context.short else {}),
    }

    def step_s(settings: Settings) -> float:
        plan = context.json("train", "examples/dflop.toml", "--dry-run", settings={**common, **settings})
        return float(plan["objective_s"])

    return step_s({"parallel.plan": "auto", **IN_ORDER}) / step_s({})


def run(context: Context) -> Outcome:
    steps = context.size(full=16, short=2)
    common: Settings = {
        "train.max_steps": steps,
        "train.lr_schedule": "constant",
        "train.warmup_steps": 0,
        "parallel.threads": 1,
        "data.test_samples": 8,
        **(SMALL if context.short else {}),
    }

    def train(settings: Settings) -> Training:
        return context.train("examples/dflop.toml", {**common, **settings})

    runs = context.paired(partial(train, {}), partial(train, {**DATA_PARALLEL, **IN_ORDER}))
    # With two stages, auto chooses the cut and the microbatches.
    two_stages = {"parallel.plan": "auto", "parallel.stages": 2, "parallel.schedule": "1f1b"}
    pipeline = Paired(runs.ours[-1:], [train({**two_stages, **IN_ORDER})])
    return Outcome(
        figure=f"{runs.speedup()} the throughput of data parallelism and {pipeline.speedup()} a pipeline's, "
        f"both with random microbatches; simulated on 8 workers of 48 MB, {simulated_gain(context):.2f}x "
        "planner auto's",
        setting=f"a small vision-language model, generated captions, Adam, 2 workers, {steps} steps",
        gains=runs.ratios(),
    )


EXPERIMENT = Experiment(
    paper="DFLOP",
    claim="up to 3.6x the throughput of other frameworks, for multimodal models on GPUs",
    kind="real",
    pytorch="partly",
    criterion=Criterion("throughput over data parallelism with random microbatches", paper=3.6),
    differences="The paper's models need pipelines to fit in memory; our real run's does not.",
    chosen_after="the planner also tries shared layouts",
    run=run,
)
