"""The models and sizes that the speed benchmarks train. Does not import PyTorch."""

import json
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

SGD_LR, SGD_MOMENTUM = 0.001, 0.9
ADAMW_LR = 5e-5
IMAGE_CLASSES = 10  # of the builtin dataset "synthetic"
BYTE_VALUES = 256  # the classes of the builtin dataset "text"


@dataclass(frozen=True)
class Workload:
    name: str
    batch: int  # the global batch size
    shape: list[int]  # of one sample: [channels, height, width] or [tokens]
    options: dict[str, Any] = field(default_factory=dict)  # the [model] keys, or the constructor's
    library: str = ""  # the Python module that defines a converted model

    @property
    def builtin(self) -> bool:
        return not self.library

    @property
    def has_images(self) -> bool:
        return len(self.shape) == 3

    @property
    def has_convolutions(self) -> bool:
        return self.has_images and self.name != "mlp"


# A process keeps the libraries that it has imported, so workloads that need fewer come first.
WORKLOADS = {
    workload.name: workload
    for workload in [
        Workload("lenet", 128, [1, 28, 28]),
        Workload("mlp", 128, [1, 28, 28], {"depth": 8, "width": 2048}),
        Workload("resnet18", 32, [1, 28, 28], {"width": 64}),
        Workload("gpt", 16, [128], {"layers": 6, "width": 256, "heads": 4, "length": 128, "dropout": 0.1}),
        Workload("lstm-lm", 32, [64], {"layers": 3, "width": 512, "dropout": 0.1}),
        Workload("torchvision-resnet18", 32, [3, 112, 112], {"num_classes": 1000}, "torchvision.models"),
        Workload(
            "bert",
            16,
            [128],
            {"num_hidden_layers": 4, "hidden_size": 256, "num_attention_heads": 4, "intermediate_size": 1024},
            "transformers.models.bert.modeling_bert",
        ),
        Workload(
            "distilgpt2",
            8,
            [128],
            {"path": "distilbert/distilgpt2"},
            "transformers.models.gpt2.modeling_gpt2",
        ),
    ]
}


def two_stage_settings(microbatches: int) -> list[str]:
    return ["parallel.stages=2", "parallel.schedule=1f1b", f"parallel.microbatches={microbatches}"]


def write_run_config(workload: Workload, folder: Path) -> Path:
    """Writes a builtin workload's run.toml, without a [parallel] table, and its data."""
    if workload.has_images:
        data = {"name": "synthetic", "samples": 1 << 16, "test_samples": 8, "classes": IMAGE_CLASSES}
        data |= dict(zip(["channels", "height", "width"], workload.shape, strict=True))
    else:
        text = folder / "text.txt"
        text.write_text(" ".join(str(i * i) for i in range(50_000)))
        data = {"name": "text", "path": str(text.absolute()), "length": workload.shape[0], "test_share": 1e-3}
    tables: dict[str, dict[str, Any]] = {
        "model": {"name": workload.name} | workload.options,
        "data": data,
        "train": {"batch": workload.batch, "lr": SGD_LR, "momentum": SGD_MOMENTUM},
    }
    path = folder / "run.toml"
    with path.open("w") as file:
        for name, table in tables.items():
            file.write(f"[{name}]\n")
            file.writelines(f"{key} = {json.dumps(value)}\n" for key, value in table.items())
    return path
