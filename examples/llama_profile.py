"""Writes the profile of a Llama-shaped model, computed from its shapes and an assumed FLOP rate.

Nothing is measured. All tensors are float32, and the profile is for one sequence.
Usage: python3 examples/llama_profile.py > llama.json
"""

import json
from typing import Any

BLOCKS, WIDTH, HEADS, KV_HEADS, HIDDEN, VOCABULARY, LENGTH = 80, 8192, 64, 8, 28672, 32000, 4096
FLOPS_PER_S = 150e12  # assumed for every pass
MEMORY_BYTES_PER_S = 2e12  # assumed for the update
BYTES = 4
ADAM_ACCESSES = 7  # reads weight, gradient and two moments; writes three of them


def layer(name: str, parameters: int, flops: int, saved: int, output: int) -> dict[str, Any]:
    """`flops` (forward), `saved` and `output` (elements) are per token."""
    forward_s = flops * LENGTH / FLOPS_PER_S
    return {
        "name": name,
        "forward_s": forward_s,
        "input_gradient_s": forward_s,
        "weight_gradient_s": forward_s,
        "update_s": ADAM_ACCESSES * parameters * BYTES / MEMORY_BYTES_PER_S,
        "output_bytes": output * LENGTH * BYTES,
        "parameter_bytes": parameters * BYTES,
        "stash_bytes": saved * LENGTH * BYTES,
    }


def block(name: str) -> dict[str, Any]:
    keys_and_values = 2 * KV_HEADS * (WIDTH // HEADS)
    weights = WIDTH * (2 * WIDTH + keys_and_values + 3 * HIDDEN)
    flops = 2 * weights + 4 * LENGTH * WIDTH
    # The inputs and outputs of both norms, queries, keys, values, attention probabilities and
    # output, and the gate, up and product tensors of the feed-forward part.
    saved = 6 * WIDTH + keys_and_values + HEADS * LENGTH + 3 * HIDDEN
    return layer(name, weights + 2 * WIDTH, flops, saved, WIDTH)


def main() -> None:
    table = VOCABULARY * WIDTH
    layers = [layer("embedding", table, 0, 0, WIDTH)]
    layers += [block(f"block{index}") for index in range(BLOCKS)]
    layers += [layer("head", table + WIDTH, 2 * table, 2 * WIDTH + VOCABULARY, VOCABULARY)]
    header = {"artifact": "profile", "version": 1, "model": "llama-70b", "samples_per_microbatch": 1}
    print(json.dumps(header | {"layers": layers}, indent=1))


if __name__ == "__main__":
    main()
