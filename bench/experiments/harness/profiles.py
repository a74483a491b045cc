"""Profiles of the papers' models, from layer shapes and an assumed FLOP rate. Nothing is measured."""

from dataclasses import dataclass
from typing import Any

Profile = dict[str, Any]  # as in profile.json
PASSES = ["forward_s", "input_gradient_s", "weight_gradient_s"]


@dataclass(frozen=True)
class Layer:
    name: str
    parameters: int
    flops: int  # of one sample's forward pass; each of the two gradients takes as many
    outputs: int  # elements per sample


def profile(layers: list[Layer], samples: int, flops_per_s: float, element_bytes: int = 4) -> Profile:
    """Only outputs count as saved activations, and updates take no time."""
    sizes = ["output_bytes", "stash_bytes"]
    return {
        "artifact": "profile",
        "version": 1,
        "model": "shapes",
        "samples_per_microbatch": samples,
        "layers": [
            {"name": layer.name, "parameter_bytes": layer.parameters * element_bytes}
            | dict.fromkeys(PASSES, samples * layer.flops / flops_per_s)
            | dict.fromkeys(sizes, samples * layer.outputs * element_bytes)
            for layer in layers
        ],
    }


def transformer(blocks: int, width: int, length: int, vocabulary: int = 0) -> list[Layer]:
    """Equal blocks, followed by the output projection if there is a vocabulary."""
    weights = 12 * width**2
    flops = length * (2 * weights + 4 * length * width)
    layers = [Layer(f"block{index}", weights, flops, length * width) for index in range(blocks)]
    if vocabulary:
        layers.append(Layer("head", vocabulary * width, 2 * length * vocabulary * width, length * vocabulary))
    return layers
