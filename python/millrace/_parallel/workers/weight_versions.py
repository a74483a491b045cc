"""The copies of the trained weights that delayed passes read, because those outlast the update."""

from collections.abc import Collection, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from ..._convert.ir.graph import aten
from ..._convert.module.copies import copy_all
from ..._remote import fused_updates
from ..._remote.copies import Stamp, WeightCopies, stamps_of
from ..._remote.handle import Handle
from ..._remote.results import info_of


@dataclass
class _WeightCopy:
    tensor: Tensor
    place: object
    stamp: Stamp
    step: int


def _place_of(weight: Tensor) -> object:
    """Returns a value that stays equal while a copy of the weight can take its new values."""
    if isinstance(weight, Handle):
        return weight.held.device, weight.held_view
    return weight.device, weight.dtype, weight.shape


class WeightVersions:
    """Even and odd steps each have one version, whose memory they use again."""

    def __init__(self, copies: WeightCopies) -> None:
        self._copies = copies
        self._versions: tuple[dict[int, _WeightCopy], ...] = {}, {}

    def copies(self, step: int, keys: Sequence[int], weights: Sequence[Tensor]) -> list[Tensor]:
        """Returns copies with the weights' present values. ``keys`` are the ids of the model's weights."""
        version, renewed, sources = self._versions[step % 2], [], []
        stamps = stamps_of(weights, [self._copies.update_count] * len(weights))
        with torch.inference_mode(False), torch.no_grad():
            for key, weight, stamp in zip(keys, weights, stamps, strict=True):
                copy, place = version.get(key), _place_of(weight)
                if copy is not None and stamp is not None and copy.stamp == stamp and copy.place == place:
                    copy.step = step
                elif copy is not None and copy.step != step and copy.place == place:
                    copy.stamp, copy.step = stamp, step
                    renewed.append(copy.tensor)
                    sources.append(weight)
                else:  # an earlier call of this step keeps the copy that it has
                    version[key] = _WeightCopy(weight.clone(), place, stamp, step)
            if renewed:
                _copy_all(renewed, sources)
        return [version[key].tensor for key in keys]

    def keep(self, keys: Collection[int]) -> None:
        """Frees the copies of all other weights."""
        for version in self._versions:
            for key in version.keys() - keys:
                del version[key]


def _copy_all(targets: list[Tensor], sources: list[Tensor]) -> None:
    """Sends one command to each worker."""
    others = fused_updates.queue_on_workers(info_of(aten._foreach_copy_.default), [targets, sources, False])
    if others is not None:
        copy_all(zip(*others[:2], strict=True))
