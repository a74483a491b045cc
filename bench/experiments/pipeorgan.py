"""PipeOrgan: the simulated speedup over blocked pipelines of two layers."""

from functools import partial
from pathlib import Path
from statistics import geometric_mean

from runner.tables import span

from .harness import Context, Criterion, Experiment, Outcome

NETWORKS = ["resnet18", "resnet50", "squeezenet1_1", "mobilenet_v2", "mnasnet1_0"]


def convert(name: str, folder: Path) -> None:
    import torch
    import torchvision  # type: ignore[import-untyped]

    import millrace

    batch = (torch.zeros(2, 3, 224, 224), torch.zeros(2, dtype=torch.long))
    model = torchvision.models.get_model(name)
    millrace.convert(model, batch, folder, loss=torch.nn.functional.cross_entropy)


def run(context: Context) -> Outcome:
    hardware = "--hardware=examples/hardware/pe_array.toml"
    width = context.size(full=64, short=8)
    answers = [context.json("map", "examples/vgg16.toml", hardware, settings={"model.width": width})]
    converted = [] if context.short else NETWORKS
    for name in converted:
        context.call(partial(convert, name, context.scratch / name))
        answers.append(context.json("map", context.scratch / name, hardware))
    speedups = [answer["speedup"] for answer in answers]
    over_layers = [answer["layer_by_layer"]["cycles"] / answer["pipeorgan"]["cycles"] for answer in answers]
    return Outcome(
        figure=f"{geometric_mean(speedups):.2f}x ({span(speedups)}) the speed of "
        f"blocked pairs, pipelined only where that helps, and "
        f"{geometric_mean(over_layers):.2f}x that of layer by layer",
        setting=f"{', '.join([f'vgg16 of width {width}', *converted])} at 224 x 224, on 32 x 32 PEs",
        gains=[geometric_mean(speedups)],
    )


EXPERIMENT = Experiment(
    paper="PipeOrgan",
    claim="1.95x the performance of earlier pipelined dataflows",
    kind="simulated",
    criterion=Criterion("geometric mean of the speedups", paper=1.95),
    differences="Other networks, some of which are limited by computation. "
    "The cost model and the TANGRAM-like baseline are our reconstruction.",
    run=run,
)
