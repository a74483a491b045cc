"""VGG-16 on random images, whole or as a stage of ``torch.distributed.pipelining`` on two hosts."""

import importlib
import itertools
import time
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed import pipelining
from torch.nn import functional as F

SAMPLES, _SIDE, _CLASSES = 32, 64, 10
_MICROBATCHES = (2, 4, 8)


def vgg16() -> nn.Sequential:
    """Returns it without dropout, so that all sides have the same losses."""
    torch.manual_seed(0)
    whole = importlib.import_module("torchvision").models.vgg16(num_classes=_CLASSES, dropout=0.0)
    return nn.Sequential(*whole.features, whole.avgpool, nn.Flatten(), *whole.classifier)


def images(step: int) -> tuple[Tensor, Tensor]:
    generator = torch.Generator().manual_seed(step)
    return torch.randn(SAMPLES, 3, _SIDE, _SIDE, generator=generator), torch.arange(SAMPLES) % _CLASSES


def _layer_seconds(model: nn.Sequential, samples: int) -> list[float]:
    """Times the second of two passes through each layer, which adds to the gradients."""
    seconds, inputs = [], images(0)[0][:samples]
    for layer in model:
        for _ in range(2):
            start_s = time.process_time()
            outputs = layer(inputs.requires_grad_().clone())
            outputs.sum().backward()
        seconds.append(time.process_time() - start_s)
        inputs = outputs.detach()
    model.zero_grad()
    return seconds


class ImagePipeline(nn.Module):
    """This host's stage under 1F1B. Measurement chooses the cut and the microbatches."""

    def __init__(self, model: nn.Sequential) -> None:
        super().__init__()
        candidates = []
        for count in _MICROBATCHES if dist.get_rank() == 0 else ():
            before = list(itertools.accumulate(_layer_seconds(model, SAMPLES // count)))
            for cut in (index for index, layer in enumerate(model) if index and list(layer.parameters())):
                loads = before[cut - 1], before[-1] - before[cut - 1]
                candidates.append((count * max(loads) + min(loads), count, cut))
        chosen: list[Any] = [min(candidates, default=None)]
        dist.broadcast_object_list(chosen)
        _, microbatches, cut = chosen[0]
        self.layout = f"a cut before layer {cut}, {microbatches} microbatches"
        self.part = model[cut:] if dist.get_rank() else model[:cut]
        stage = pipelining.PipelineStage(self.part, dist.get_rank(), 2, torch.device("cpu"))
        self._schedule = pipelining.Schedule1F1B(stage, microbatches, loss_fn=F.cross_entropy)

    def backward(self, inputs: Tensor, labels: Tensor) -> float | None:
        losses: list[Tensor] = []
        if dist.get_rank() == 0:
            self._schedule.step(inputs, return_outputs=False)
            return None
        self._schedule.step(target=labels, losses=losses, return_outputs=False)
        return sum(each.item() for each in losses) / len(losses)
