"""Millrace's builtin models in PyTorch, as sequences of blocks between which a pipeline may be cut."""

import math
from collections.abc import Callable
from itertools import pairwise

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from .workloads import BYTE_VALUES, IMAGE_CLASSES


def lenet(shape: list[int]) -> nn.Sequential:
    channels, height, width = shape
    return nn.Sequential(
        nn.Sequential(nn.Conv2d(channels, 20, 5, padding=2), nn.ReLU(inplace=True), nn.MaxPool2d(2)),
        nn.Sequential(nn.Conv2d(20, 50, 5, padding=2), nn.ReLU(inplace=True), nn.MaxPool2d(2)),
        nn.Sequential(nn.Flatten(), nn.Linear(50 * (height // 4) * (width // 4), 500), nn.ReLU(inplace=True)),
        nn.Linear(500, IMAGE_CLASSES),
    )


def mlp(shape: list[int], depth: int, width: int) -> nn.Sequential:
    sizes = [math.prod(shape)] + [width] * (depth - 1)
    hidden = [nn.Sequential(nn.Linear(a, b), nn.ReLU(inplace=True)) for a, b in pairwise(sizes)]
    hidden[0].insert(0, nn.Flatten())
    return nn.Sequential(*hidden, nn.Linear(width, IMAGE_CLASSES))


def conv_norm(inputs: int, outputs: int, kernel: int, stride: int = 1) -> nn.Sequential:
    return nn.Sequential(
        nn.Conv2d(inputs, outputs, kernel, stride, kernel // 2, bias=False), nn.BatchNorm2d(outputs)
    )


class BasicBlock(nn.Module):
    def __init__(self, inputs: int, outputs: int) -> None:
        super().__init__()
        stride = 1 if inputs == outputs else 2
        self.body = nn.Sequential(
            conv_norm(inputs, outputs, 3, stride), nn.ReLU(inplace=True), conv_norm(outputs, outputs, 3)
        )
        self.skip = nn.Identity() if inputs == outputs else conv_norm(inputs, outputs, 1, stride)

    def forward(self, x: Tensor) -> Tensor:
        y: Tensor = self.body(x)
        return y.add_(self.skip(x)).relu_()


def resnet18(shape: list[int], width: int) -> nn.Sequential:
    channels = [width * factor for factor in (1, 1, 1, 2, 2, 4, 4, 8, 8)]
    return nn.Sequential(
        nn.Sequential(conv_norm(shape[0], width, 3), nn.ReLU(inplace=True)),
        *(BasicBlock(a, b) for a, b in pairwise(channels)),
        nn.Sequential(nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(channels[-1], IMAGE_CLASSES)),
    )


class TokensAndPositions(nn.Module):
    def __init__(self, length: int, width: int) -> None:
        super().__init__()
        self.tokens = nn.Embedding(BYTE_VALUES, width)
        self.positions = nn.Embedding(length, width)
        for table in self.parameters():
            nn.init.normal_(table, std=0.02)

    def forward(self, ids: Tensor) -> Tensor:
        return torch.add(self.tokens(ids), self.positions.weight[: ids.shape[1]])


class CausalAttention(nn.Module):
    def __init__(self, heads: int) -> None:
        super().__init__()
        self.heads = heads

    def forward(self, qkv: Tensor) -> Tensor:
        q, k, v = (part.view(*part.shape[:2], self.heads, -1).transpose(1, 2) for part in qkv.chunk(3, -1))
        return F.scaled_dot_product_attention(q, k, v, is_causal=True).transpose(1, 2).flatten(2)


class Residual(nn.Module):
    def __init__(self, *layers: nn.Module) -> None:
        super().__init__()
        self.body = nn.Sequential(*layers)

    def forward(self, x: Tensor) -> Tensor:
        return torch.add(x, self.body(x))


def gpt(shape: list[int], layers: int, width: int, heads: int, length: int, dropout: float) -> nn.Sequential:
    model = nn.Sequential(nn.Sequential(TokensAndPositions(length, width), nn.Dropout(dropout)))
    for _ in range(layers):
        attention = [nn.Linear(width, 3 * width), CausalAttention(heads), nn.Linear(width, width)]
        feed_forward = [nn.Linear(width, 4 * width), nn.GELU(), nn.Linear(4 * width, width)]
        for half in attention, feed_forward:
            model.append(Residual(nn.LayerNorm(width), *half, nn.Dropout(dropout)))
    return model.append(nn.Sequential(nn.LayerNorm(width), nn.Linear(width, BYTE_VALUES, bias=False)))


class LstmLayer(nn.Module):
    """Millrace's layer has one bias and nn.LSTM has two, so the second is frozen at zero."""

    def __init__(self, width: int) -> None:
        super().__init__()
        self.lstm = nn.LSTM(width, width, batch_first=True)
        self.lstm.get_parameter("bias_hh_l0").requires_grad_(False).zero_()

    def forward(self, x: Tensor) -> Tensor:
        states: Tensor = self.lstm(x)[0]
        return states


def lstm_lm(shape: list[int], layers: int, width: int, dropout: float) -> nn.Sequential:
    return nn.Sequential(
        nn.Embedding(BYTE_VALUES, width),
        *(nn.Sequential(nn.Dropout(dropout), LstmLayer(width)) for _ in range(layers)),
        nn.Sequential(nn.Dropout(dropout), nn.Linear(width, BYTE_VALUES)),
    )


# Each takes the shape of a sample and the builtin model's options.
TWINS: dict[str, Callable[..., nn.Sequential]] = {
    "lenet": lenet,
    "mlp": mlp,
    "resnet18": resnet18,
    "gpt": gpt,
    "lstm-lm": lstm_lm,
}
