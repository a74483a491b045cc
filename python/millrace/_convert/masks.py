"""Finds padding masks on a GPU that hide nothing, so that attention can run without a mask."""

from collections.abc import Sequence

import torch
from torch import Tensor

from .ir.model_format import InputEntry


def with_full_masks_on_host(entries: Sequence[InputEntry], inputs: Sequence[Tensor]) -> list[Tensor]:
    """Replaces each attention mask of ones by one on the host, where the runtime can read it.

    That costs one wait for the GPU, as Transformers' own test of a mask does.
    """
    found = list(inputs)
    for index, (entry, mask) in enumerate(zip(entries, inputs, strict=True)):
        is_padding_mask = (
            entry["name"].endswith("attention_mask") and mask.dim() == 2 and not mask.requires_grad
        )
        if is_padding_mask and not mask.is_cpu and bool((mask == 1).all()):
            found[index] = torch.ones(mask.shape, dtype=mask.dtype, device="cpu")
    return found
