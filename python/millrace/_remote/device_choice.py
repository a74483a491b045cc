"""Chooses where an operator runs. Any device gives the same result, so this only saves transfers."""

import weakref
from collections import Counter
from collections.abc import Sequence

import torch
from torch import Tensor

from .. import _torch
from .cluster import Cluster, ClusterDevice
from .handle import Handle, location_of

COMPARABLE = 8  # the ratio of bytes within which operands count as equally large

# The memory of weights that stay with the script and are copied to a worker, with that worker's device.
copied_weights = weakref.WeakKeyDictionary[torch.UntypedStorage, ClusterDevice]()


def size_of(tensor: Tensor) -> int:
    return tensor.numel() * tensor.element_size()


def is_parameter_or_view(tensor: Tensor) -> bool:
    return any(isinstance(each, torch.nn.Parameter) for each in (tensor, _torch.view_base(tensor)))


def _device_of_weight(tensor: Tensor, cluster: Cluster) -> ClusterDevice | None:
    """Returns the device of a weight's layer. None unless the tensor is a weight, or was made like one."""
    if isinstance(tensor, Handle):
        is_weight = tensor.held.is_weight or tensor.held.leader is not None
    elif (
        (device := copied_weights.get(tensor.untyped_storage()))
        and not device.is_lost
        and device in cluster.devices
    ):
        return device
    else:
        is_weight = is_parameter_or_view(tensor)
    return location_of(tensor, cluster) if is_weight else None


def choose_device(cluster: Cluster, tensors: Sequence[Tensor], written: Sequence[Tensor]) -> ClusterDevice:
    """Returns the device of a written operand, else that of a weight, else where most of the bytes are.

    Of devices with about as many bytes it prefers that of the latest weight, so that a residual connection
    follows the activations to the next host.
    """
    if written:
        return location_of(max(written, key=size_of), cluster)
    if weights := [
        (size_of(each), device) for each in tensors if (device := _device_of_weight(each, cluster))
    ]:
        _, cluster.current = max(weights, key=lambda weight: weight[0])
        return cluster.current
    sizes = Counter[ClusterDevice]()
    for tensor in tensors:
        sizes[location_of(tensor, cluster)] += size_of(tensor)
    if len(sizes) == 1:
        return next(iter(sizes))
    if all(tensor.numel() == 1 for tensor in tensors):  # such as the norms of gradients
        return cluster.script_device
    most = max(sizes.values())
    close = [each for each, size in sizes.most_common() if COMPARABLE * size >= most]
    if cluster.current in close:
        return cluster.current
    return next((each for each in close if each is not cluster.script_device), cluster.script_device)
