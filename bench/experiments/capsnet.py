"""PDR-CapsNet: its branches on two workers against one, and the network against CapsNet."""

from functools import partial

from .harness import Context, Criterion, Experiment, Outcome, Settings, Training

EXAMPLE = "examples/capsnet.toml"
SERIAL: Settings = {"parallel.workers": 1}
DATA_PARALLEL: Settings = {"parallel.plan": "data-parallel"}
CAPSNET: Settings = {**DATA_PARALLEL, "model.name": "capsnet"}
# A quarter of each model's default width and capsules, so that both have time to learn.
NARROW: Settings = {"model.width": 8, "model.capsules": 4}
NARROW_CAPSNET: Settings = {**CAPSNET, "model.width": 64, "model.capsules": 8}
# Steps take as long as on Fashion-MNIST, and evaluation takes almost no time.
RANDOM_IMAGES: Settings = {"data.name": "synthetic", "data.test_samples": 8}
TINY: Settings = {**RANDOM_IMAGES, "model.width": 2, "model.capsules": 2, "train.batch": 8}


def forward_s(training: Training) -> float:
    """Of one sample on one core, from the run's profile."""
    profile = training.read("profile.json")
    seconds = sum(layer["forward_s"] for layer in profile["layers"])
    return float(seconds / profile["samples_per_microbatch"])


def run(context: Context) -> Outcome:
    def train(settings: Settings, steps: int) -> Training:
        common = {"parallel.threads": 1, "train.max_steps": steps}
        return context.train(EXAMPLE, {**common, **settings, **(TINY if context.short else {})})

    timed_steps, trained_steps = context.size(full=(10, 500), short=(2, 2))
    branches = context.paired(
        partial(train, RANDOM_IMAGES, timed_steps), partial(train, {**RANDOM_IMAGES, **SERIAL}, timed_steps)
    )
    capsnet = train({**RANDOM_IMAGES, **SERIAL, "model.name": "capsnet"}, 2)
    gain = forward_s(capsnet) / forward_s(branches.baseline[0])

    recipe: Settings = {"model.reconstruction": 0.0005, "train.batch": 32}
    trained = context.paired(
        partial(train, {**NARROW, **recipe}, trained_steps),
        partial(train, {**NARROW_CAPSNET, **recipe}, trained_steps),
        rounds=1,
    )
    data = context.size(full="quarter-width models on Fashion-MNIST", short="tiny models on random images")
    return Outcome(
        figure=f"forward pass {gain:.1f}x as fast as CapsNet's; accuracy {trained.accuracies()}; "
        f"branches train {branches.speedup()} as fast on two workers",
        setting=f"accuracy: {data}, both with decoders and {trained_steps} steps of Adam, one seed",
        gains=[gain],
        condition_met=trained.within(0),
    )


EXPERIMENT = Experiment(
    paper="PDR-CapsNet",
    claim="3x faster inference than CapsNet on an RTX 2080 Ti, with 87% fewer parameters and 83.55% accuracy "
    "on CIFAR-10",
    kind="real",
    criterion=Criterion("speed of the forward pass over CapsNet's", paper=3, condition="no lower accuracy"),
    chosen_after="the default sizes, to match the paper's saving in parameters",
    differences="The architecture is reconstructed from the abstract. Energy is not measured.",
    run=run,
    two_models=True,
)
