"""Frozen weights that exceed a device's memory, and that calls load one layer at a time.

On a CPU they stay in their files, whose pages are read and dropped. For a GPU of the script's process they
stay in host memory, and are copied. Streaming adds no executor, so one CPU gets a placement too:

1. planner/memory/streaming.h chooses the layers, for all of the model's calls.
2. Each such layer starts a stage. The placed schedules then run breadth-first: all microbatches through one
   stage, and then the next.
3. call/internal/weight_stream.h loads the next stage's weights on another thread, and drops those of the
   last. For a CPU it only moves the pages of their mapping, so no value depends on it.
"""

import itertools
from collections.abc import Iterable, Sequence

import torch
from torch import Tensor
from torch.nn import Module

from .. import _native
from .._convert.weights.unread import UnreadTensor
from .._errors import Error
from .._tensors.mapped import in_files
from .._wording import byte_count
from .cluster import Cluster, ClusterDevice
from .device_choice import size_of
from .handle import Handle
from .structure import estimated_costs, own_weights, weights_of

_BITS = {"int8": 8.5, "nf4": 4.5}


def _are_in_files(weights: Sequence[Tensor]) -> bool:
    """Whether files back nearly all of their bytes. That is so for those of a worker, which has a cache."""
    plain = [each for each in weights if not isinstance(each, Handle | UnreadTensor)]
    anonymous = (each for each, is_backed in zip(plain, in_files(plain), strict=True) if not is_backed)
    return 10 * sum(map(size_of, anonymous)) <= sum(map(size_of, weights))


def _has_host_memory(device: torch.device) -> bool:
    if device.type == "cuda":
        return bool(torch.cuda.get_device_properties(device).is_integrated)
    return device.type == "cpu"


def needs_placement(
    model: Module, given: float | None, workers: int, has_layout: bool, quantize: str | None, is_alone: bool
) -> bool:
    """Whether this host's CPU may have to stream the model's weights, which only a placement can.

    It reads no weight. ``given`` is the key ``memory_bytes``, and a user who ``has_layout`` has set keys
    that a placement ignores. If the host ``is_alone``, it raises where even streaming would not do.
    """

    def size(weight: Tensor) -> float:
        is_quantized = weight.is_floating_point() and weight.dim() > 1 and not weight.requires_grad
        return weight.numel() * _BITS[quantize] / 8 if quantize and is_quantized else size_of(weight)

    weights = weights_of(model)
    memory = given or _native.free_memory_bytes()
    total, of_workers = sum(map(size, weights)), memory * (workers if given else 1)
    if has_layout:
        is_large = total > of_workers
    else:  # the other half is for activations
        frozen = sum(size(each) for each in weights if not each.requires_grad)
        is_large = 2 * frozen > memory or 2 * total > of_workers
    if not is_large or not (quantize or _are_in_files(weights)):
        return False
    costs = estimated_costs(model, 1, 1.0)
    pairs = itertools.pairwise([[], *costs.weights] if costs else [])
    least = max(sum(map(size, {id(each): each for each in (*one, *other)}.values())) for one, other in pairs)
    if is_alone and least > memory:
        raise Error(
            f"the model needs {byte_count(least)} for the weights of two layers at a time, and more for "
            f"activations, but {byte_count(memory)} are free; add a host, pass quantize=, or set "
            'parallel["memory_bytes"] if there is more',
            code="out-of-memory",
        )
    return True


class StreamedWeights:
    """The weights that are streamed, in all of a model's calls."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._weights: dict[int, Tensor] = {}
        self._last_read: list[Tensor] | None = None  # by code that runs in Python

    def __contains__(self, weight: Tensor) -> bool:
        return id(weight) in self._weights

    def __bool__(self) -> bool:
        return bool(self._weights)

    @property
    def bytes(self) -> int:
        return sum(map(size_of, self._weights.values()))

    def keep(self, weights: Iterable[Tensor]) -> None:
        """Forgets all others, which have left the model."""
        self._weights = {id(each): each for each in weights if each in self}

    def able_devices(self, weights: Sequence[Tensor]) -> list[ClusterDevice]:
        """Returns the devices that could stream these weights. A worker process can only for its CPU."""

        def is_able(device: ClusterDevice) -> bool:
            if device.link is not None:
                return device.torch_device.type == "cpu"
            return not _has_host_memory(device.torch_device) or _are_in_files(weights)

        return list(filter(is_able, self._cluster.devices))

    def choose(self, layers: Sequence[Sequence[Tensor]], streamed: Sequence[bool], frozen: set[int]) -> None:
        """Streams the ``frozen`` weights of these layers, unless a layer that is not streamed reads them."""
        before = set(self._weights)
        for own, is_streamed in sorted(zip(layers, streamed, strict=True), key=lambda pair: not pair[1]):
            for each in own:
                if is_streamed and id(each) in frozen:
                    self._weights[id(each)] = each
                else:
                    self._weights.pop(id(each), None)
        _release(each for key, each in self._weights.items() if key not in before)
        self._cluster.epoch += before != set(self._weights)

    def of_layers(self, layers: Sequence[Sequence[Tensor]]) -> list[bool]:
        return [any(each in self for each in own) for own in layers]

    def enter(self, module: Module) -> None:
        """Drops the pages of the last module that ran in Python, as in ``generate``."""
        if self._weights and (own := [each for each in own_weights(module) if each in self]):
            _release(self._last_read or ())
            self._last_read = own

    def before_python(self) -> None:
        self._last_read = self._last_read or []

    def after_python(self) -> None:
        """Drops all pages that code in Python may have read since the last time."""
        if self._last_read is not None:
            _release(self._weights.values())
            self._last_read = None


def _release(weights: Iterable[Tensor]) -> None:
    for each in weights:
        if not isinstance(each, Handle):
            _native.release_pages(each)
