"""GPU A-SGD: the time to an accuracy by clients and exchange period, from a warm and from a cold start."""

from itertools import product
from statistics import median

from .harness import Context, Criterion, Experiment, Outcome, Settings
from .harness.accuracy import MOMENTUM, SGD, TUNING_SEED, Study, median_time, speedups

BATCH = 64  # of each client
DEPTH = 6


def downpour(clients: int, period: int) -> Settings:
    return {
        "parallel.workers": clients,
        "parallel.replicas": clients,
        "parallel.rule": "downpour",
        "rule.n_fetch": period,
        "rule.n_push": period,
        "train.batch": clients * BATCH,
    }


def warm_start(study: Study, single: Settings) -> tuple[Settings, float]:
    """Settings that start from one worker's weights, and the seconds that training these takes."""
    settings = {**study.settings, **single, "train.max_steps": study.steps // 2, "train.seed": TUNING_SEED}
    folder = study.context.train(study.config, settings).folder
    weights = max(folder.glob("checkpoints/step-*/tensors.safetensors"))
    return {"train.init_weights": weights}, study.trials([settings])[0].train_s


def run(context: Context) -> Outcome:
    target = context.size(full=0.8, short=0.0)
    # The first decides the verdict: two cores can run its clients at once.
    sweep = context.size(full=list(product([2, 4], [4, 32])), short=[(2, 4)])
    study = Study.of(context, {**SGD, "model.depth": DEPTH, "train.batch": BATCH}, replicas=1)
    single = study.tuned({"single": {}})
    start, start_s = warm_start(study, single["single"])

    names = [f"{clients}/{period}" for clients, period in sweep]
    cold = {name: downpour(*each) for name, each in zip(names, sweep, strict=True)}
    warm = {f"warm {name}": {**settings, **start} for name, settings in cold.items()}
    seconds = study.seconds_to(target, single | study.tuned({**cold, **warm}))
    warm_s = {name: [start_s + each for each in seconds[f"warm {name}"]] for name in names}
    pairs = ", ".join(f"{name}: {median_time(warm_s[name])} ({median_time(seconds[name])})" for name in names)
    return Outcome(
        figure=f"time to {target:.0%} accuracy: one worker {median_time(seconds['single'])}; by "
        f"clients/period, warm (cold): {pairs}",
        setting=f"tuned MLP of depth {DEPTH}, momentum {MOMENTUM}; warm times include one shared start of "
        f"{study.steps // 2} steps",
        gains=speedups(warm_s[names[0]], seconds["single"]),
        condition_met=median(warm_s[names[0]]) < median(seconds[names[0]]),
    )


EXPERIMENT = Experiment(
    paper="GPU A-SGD",
    claim="asynchronous clients need a warm start, and then train an ImageNet network up to 3.2x as fast",
    kind="real",
    criterion=Criterion("speed of warm 2/4 over one worker", paper=3.2, condition="warm faster than cold"),
    differences="Clients and server share this machine's cores.",
    run=run,
    confirmed=False,
    chosen_after="the deeper network and tuned rates; on LeNet, a warm start lost 3.4 points, and gained "
    "nothing at a quarter of the rate",
)
