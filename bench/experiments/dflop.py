"""DFLOP: planned layouts and balanced microbatches, against one shared layout with random microbatches."""

from functools import partial

from runner.pairs import alternate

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
# With two stages, auto chooses the cut and the microbatches.
PIPELINE: Settings = {"parallel.plan": "auto", "parallel.stages": 2, "parallel.schedule": "1f1b"}
SHORT_TAILS: Settings = {"model.width": 256, "data.max_images": 8, "data.max_words": 64}


def simulated_gain(context: Context, workload: Settings) -> float:
    """Over planner auto with random microbatches, under a memory limit."""
    workers = context.size(full=8, short=2)
    level = {"size": workers, "bandwidth_bytes_per_s": 1e9, "latency_s": 5e-6}
    common: Settings = {
        **workload,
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

    sides: dict[str, Settings] = {
        "ours": {},
        "replicas": {**DATA_PARALLEL, **IN_ORDER},
        "pipeline": {**PIPELINE, **IN_ORDER},
    }
    found = alternate({name: partial(train, settings) for name, settings in sides.items()}, context.rounds)
    runs = Paired(found["ours"], found["replicas"])
    pipeline = Paired(found["ours"], found["pipeline"])
    return Outcome(
        figure=f"{runs.speedup()} the throughput of data parallelism and {pipeline.speedup()} a pipeline's, "
        f"both with random microbatches; simulated on 8 workers of 48 MB, {simulated_gain(context, {}):.2f}x "
        f"planner auto's, or {simulated_gain(context, SHORT_TAILS):.2f}x with a wider model and "
        "shorter tails",
        setting=f"a small vision-language model, generated captions, Adam, 2 workers, {steps} steps",
        gains=runs.ratios(),
    )


EXPERIMENT = Experiment(
    paper="DFLOP",
    claim="up to 3.6x the throughput of other frameworks, for multimodal models on GPUs",
    kind="real",
    criterion=Criterion("throughput over data parallelism with random microbatches", paper=3.6),
    differences="The paper's models need pipelines to fit in memory; ours does not, and random halves of "
    "its batch are nearly equal.",
    chosen_after="the planner also tries shared layouts; simulating the real run's workload too",
    run=run,
)
