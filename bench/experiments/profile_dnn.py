"""ProfileDNN: CPU training before and after replacing its most expensive operators."""

from functools import partial

from .harness import Context, Criterion, Experiment, Outcome, Tables, Training


def run(context: Context) -> Outcome:
    width, steps = context.size(full=(64, 6), short=(8, 3))
    tables: Tables = {
        "model": {"name": "resnet18", "width": width, "loss": "focal"},
        "data": {"name": "synthetic", "test_samples": 32},
        "parallel": {"workers": 1, "threads": 1},
        "train": {"batch": 16, "lr": 0.001, "max_steps": steps},
    }

    def train(kernels: str) -> Training:
        return context.train(tables, {"train.kernels": kernels})

    runs = context.paired(partial(train, "auto"), partial(train, "libtorch"))
    return Outcome(
        figure=f"Millrace's kernels give {runs.speedup()} the throughput of libtorch's",
        setting=f"ResNet-18 of width {width} with the focal loss, batch 16, one thread, no momentum",
        gains=runs.ratios(),
    )


EXPERIMENT = Experiment(
    paper="ProfileDNN",
    claim="profile-guided fixes make RetinaNet-ResNeXt50 train 2x as fast on Xeon processors",
    kind="real",
    criterion=Criterion("throughput over libtorch's kernels", paper=2),
    differences="Ours is a classifier, and the fixes are Millrace's convolution and matrix kernels. Both "
    "of our runs have the fused focal loss, which is one of the paper's fixes.",
    run=run,
    sound_baseline="the kernels that PyTorch itself runs",
)
