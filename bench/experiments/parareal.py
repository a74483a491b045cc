"""The parareal network against the serial residual network that it is built from."""

from functools import partial

from .harness import Context, Criterion, Experiment, Outcome, Paired, Settings, Training

BLOCKS = 12
SERIAL: Settings = {"model.branches": 1, "parallel.workers": 1, "parallel.threads": 2}
DATA_PARALLEL: Settings = {
    "model.branches": 1,
    "parallel.plan": "data-parallel",
    "train.batch_norm": "per_replica",  # as under DDP, so that only gradients cross the link
}


def accuracy_without_coarse_network(run: Training, samples: int) -> float:
    """With F = 0, the head of a network of two branches sees only the second one."""
    import torch
    from safetensors.torch import load_file
    from torch.nn import functional
    from until.tasks import read_idx

    checkpoints = run.folder / "checkpoints"
    state = load_file(checkpoints / (checkpoints / "latest").read_text().strip() / "tensors.safetensors")

    def activate(x: torch.Tensor, norm: str) -> torch.Tensor:
        mean, variance = state[f"{norm}.running_mean"], state[f"{norm}.running_var"]
        return functional.batch_norm(x, mean, variance, state[f"{norm}.weight"], state[f"{norm}.bias"]).relu()

    images = (read_idx("t10k-images-idx3", 16, samples * 28 * 28).view(-1, 1, 28, 28) / 255 - 0.286) / 0.353
    x = functional.conv2d(images, state["branch2.stem.weight"], stride=2, padding=1)
    for block in (f"branch2.block{number + 1}" for number in range(BLOCKS // 2)):
        y = x
        for k in (1, 2):
            y = functional.conv2d(activate(y, f"{block}.bn{k}"), state[f"{block}.conv{k}.weight"], padding=1)
        x = x + y
    scores = functional.linear(activate(x, "bn").mean((2, 3)), state["fc.weight"], state["fc.bias"])
    return float((scores.argmax(1) == read_idx("t10k-labels-idx1", 8, samples)).float().mean())


def run(context: Context) -> Outcome:
    steps, width, samples = context.size(full=(250, 16, 10000), short=(2, 2, 100))

    def against(baseline: Settings, where: Context, length: Settings, rounds: int | None = None) -> Paired:
        settings = {"model.blocks": BLOCKS, "model.width": width, "parallel.threads": 1, **length}
        train = partial(where.train, "examples/parareal.toml")
        return where.paired(partial(train, settings), partial(train, {**settings, **baseline}), rounds)

    serial = against(SERIAL, context, context.timed_steps(10))
    replicated = against(DATA_PARALLEL, context.linked("100mbit"), context.timed_steps(10))
    trained = against(SERIAL, context, {"train.max_steps": steps}, rounds=1)
    ablated = context.call(partial(accuracy_without_coarse_network, trained.ours[0], samples))
    return Outcome(
        figure=f"{serial.speedup()} the throughput of the serial network on two threads, and "
        f"{replicated.speedup()} that of data parallelism at 100 Mbit/s; accuracy {trained.accuracies()}, "
        f"and {ablated:.1%} without the coarse network",
        setting=f"{BLOCKS} residual blocks of width {width} in 2 branches, {steps} steps of Adam on "
        "Fashion-MNIST",
        gains=serial.ratios(),
        condition_met=trained.within(0),
    )


EXPERIMENT = Experiment(
    paper="Parareal Neural Networks",
    claim="less time per step on several GPUs, with a test error at or below the serial network's",
    kind="real",
    criterion=Criterion("throughput over the serial network", paper=None, condition="no loss of accuracy"),
    differences="The paper trains VGG-16 and ResNet-1001 on GPUs. "
    "Our preprocessing and coarse networks are a reconstruction.",
    run=run,
)
