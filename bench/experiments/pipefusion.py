"""PipeFusion: latency, traffic and error of the patch pipeline, against DistriFusion and serial sampling."""

from functools import partial
from typing import Any

from runner.pairs import alternate, paired_ratios

from .harness import Context, Criterion, Experiment, Outcome, times

# Each method has two cores.
FLAGS = {
    "pipefusion": ["--processes=2"],
    "distrifusion": ["--processes=2"],
    "serial": ["--threads=2"],
}


def errors_against_serial(context: Context) -> dict[str, float]:
    """Relative L2 errors of the images. This loads PyTorch."""
    from safetensors.torch import load_file

    images = {method: load_file(context.scratch / f"{method}.safetensors")["images"] for method in FLAGS}
    serial = images["serial"]
    return {method: float((found - serial).norm() / serial.norm()) for method, found in images.items()}


def run(context: Context) -> Outcome:
    updates = context.size(full=400, short=2)
    images = context.size(full=40, short=2)
    steps = context.size(full=50, short=3)
    data = context.size(full="fashion-mnist", short="synthetic")
    training = context.train("examples/dit.toml", {"train.max_steps": updates, "data.name": data})

    def generate(method: str) -> Any:
        sizes = [f"--images={images}", f"--steps={steps}"]
        tensors = f"--tensors={context.scratch / method}.safetensors"
        return context.json(
            "generate", training.folder, f"--method={method}", tensors, *sizes, *FLAGS[method]
        )

    runs = alternate({method: partial(generate, method) for method in FLAGS}, context.rounds)
    errors = context.call(partial(errors_against_serial, context))
    sent = {method: sum(rank["sent_bytes"] for rank in runs[method][-1]["ranks"]) for method in FLAGS}

    def speedups(baseline: str) -> list[float]:
        return paired_ratios(runs["pipefusion"], runs[baseline], lambda run: run["seconds"])

    return Outcome(
        figure=f"{times(speedups('distrifusion'))} the speed of DistriFusion and "
        f"{times(speedups('serial'))} that of serial sampling on 2 threads; "
        f"{sent['pipefusion'] / sent['distrifusion']:.2f} of DistriFusion's bytes; "
        f"relative error {errors['pipefusion']:.1%} against DistriFusion's {errors['distrifusion']:.1%}",
        setting=f"a 4-block diffusion transformer after {updates} updates on {data}, {images} images, "
        f"{steps} steps, 2 processes, 2 patches",
        gains=speedups("distrifusion"),
        condition_met=errors["pipefusion"] <= errors["distrifusion"],
    )


EXPERIMENT = Experiment(
    paper="PipeFusion",
    claim="lower latency than DistriFusion, tensor and sequence parallelism on 8 L40 GPUs over PCIe, "
    "at an FID close to serial sampling",
    kind="real",
    criterion=Criterion("speed over DistriFusion", paper=None, condition="no larger error"),
    differences="The paper samples PixArt, Stable Diffusion 3 and Flux.1 at 1024 pixels and more. "
    "Ours has 49 tokens per image, and its two CPU processes communicate over loopback.",
    run=run,
    confirmed=False,
)
