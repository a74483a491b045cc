"""Small models of several kinds, with random batches. None has dropout, so all sides have equal losses."""

import importlib
from collections.abc import Callable
from typing import Any, NamedTuple

import torch
import transformers
from torch import Tensor, nn
from torch.nn import functional as F

from .common import LEARNING_RATE

_CLASSES = 10


class Task(NamedTuple):
    """The model takes a batch by keywords, and returns a mapping with its loss."""

    model: Callable[[], nn.Module]
    batch: Callable[[torch.Generator], dict[str, Tensor]]
    learning_rate: float = LEARNING_RATE


class Classifier(nn.Module):
    def __init__(self, network: nn.Module) -> None:
        super().__init__()
        self.network = network

    def forward(self, pixel_values: Tensor, labels: Tensor) -> dict[str, Tensor]:
        return {"loss": F.cross_entropy(self.network(pixel_values), labels)}


def _narrow_vgg() -> nn.Module:
    """Returns VGG-16 with an eighth of the channels. As in the original, the classifier has most weights."""
    layers, channels = list[nn.Module](), 1
    for width, count in (8, 2), (16, 2), (32, 3), (64, 3), (64, 3):
        for _ in range(count):
            layers += [nn.Conv2d(channels, width, 3, padding=1), nn.ReLU()]
            channels = width
        layers.append(nn.MaxPool2d(2))
    layers += [nn.Flatten(), nn.Linear(576, 1024), nn.ReLU(), nn.Linear(1024, 1024), nn.ReLU()]
    network: Any = nn.Sequential(*layers, nn.Linear(1024, _CLASSES))
    return Classifier(network.to(memory_format=torch.channels_last))


def _resnet() -> nn.Module:
    """Returns ResNet-18 with group norm, whose result does not depend on how DDP divides the batch."""
    models = importlib.import_module("torchvision").models
    return Classifier(models.resnet18(num_classes=_CLASSES, norm_layer=lambda width: nn.GroupNorm(8, width)))


def _of_transformers(model: str, config: str, **sizes: object) -> Callable[[], nn.Module]:
    return lambda: getattr(transformers, model)(getattr(transformers, config)(**sizes))


def _images(samples: int, channels: int, side: int) -> Callable[[torch.Generator], dict[str, Tensor]]:
    def batch(generator: torch.Generator) -> dict[str, Tensor]:
        pixels = torch.randint(256, (samples, channels, side, side), generator=generator, dtype=torch.uint8)
        means = torch.linspace(0.4, 0.5, channels).view(-1, 1, 1)
        return {"pixel_values": (pixels / 255 - means) / 0.29, "labels": torch.arange(samples) % _CLASSES}

    return batch


def _translations(generator: torch.Generator) -> dict[str, Tensor]:
    sources, targets = (torch.randint(3, 512, (32, length), generator=generator) for length in (48, 24))
    return {"input_ids": sources, "labels": targets}


_VIT = {"hidden_size": 192, "num_attention_heads": 3, "intermediate_size": 768, "image_size": 96}
_T5 = {"vocab_size": 8192, "d_model": 256, "d_ff": 1024, "num_heads": 4, "decoder_start_token_id": 0}

TASKS = {
    "vgg": Task(_narrow_vgg, _images(256, 1, 96)),
    # At the usual rate, Adam makes its losses diverge from rounding alone, also within PyTorch.
    "resnet": Task(_resnet, _images(64, 3, 64), LEARNING_RATE / 100),
    "vit": Task(
        _of_transformers("ViTForImageClassification", "ViTConfig", num_labels=_CLASSES, **_VIT),
        _images(64, 3, 96),
    ),
    "t5": Task(
        _of_transformers("T5ForConditionalGeneration", "T5Config", dropout_rate=0.0, use_cache=False, **_T5),
        _translations,
    ),
}
