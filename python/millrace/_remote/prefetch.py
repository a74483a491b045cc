"""Chooses the frozen weights that go to the workers' caches ahead of need.

millrace/hosts/remote/weight_prefetch.h sends them.
"""

from collections import defaultdict
from collections.abc import Iterable, Mapping

import torch
from torch import Tensor

from .._tensors.exports import has_own_memory
from .cluster import Cluster, ClusterDevice
from .device_choice import size_of
from .handle import Handle
from .placed_weights import PlacedWeights
from .planning import DevicePlan
from .storage import LEAST_CACHED_BYTES
from .structure import LayerCosts


def prefetch_likely(weights: PlacedWeights) -> None:
    """Sends each worker its own weights, and then the others if it has the memory to become a replica."""
    frozen = [each for each in weights if not weights.is_trained(each.tensor)]
    frozen_bytes = sum(size_of(each.tensor) for each in frozen)
    wanted = {}
    for device in (device for device in weights.cluster.live_devices if device.link):
        wanted[device] = [
            each.tensor for each in frozen if each.device is device and not _is_sent(each.tensor)
        ]
        if weights.are_few_trained() and 2 * frozen_bytes < device.memory_bytes:
            wanted[device] += [each.tensor for each in frozen if each.device is not device]
    _start(weights.cluster, wanted)


def prefetch_for(weights: PlacedWeights, costs: LayerCosts, plan: DevicePlan) -> bool:
    """Sends the weights that a plan would bring to new workers. Returns whether there are any."""
    wanted = defaultdict[ClusterDevice, list[Tensor]](list)
    for layer, group in zip(costs.weights, plan.groups, strict=True):
        for each in (each for each in layer if not weights.is_trained(each)):
            for device in set(group).difference(weights.group_of_weight(each)):
                wanted[device].append(each)
    return _start(weights.cluster, wanted)


def _is_sent(weight: Tensor) -> bool:
    return isinstance(weight, Handle) and bool(weight.held.number)


def _bytes_in_script(weight: Tensor) -> Tensor | None:
    if isinstance(weight, Handle):
        return weight.held.copy if weight.held.copy is not None and weight.held.copy.is_cpu else None
    is_plain = has_own_memory(weight) and weight.is_contiguous()
    return weight.detach().reshape(-1).view(torch.uint8) if is_plain else None


def _start(cluster: Cluster, wanted: Mapping[ClusterDevice, Iterable[Tensor]]) -> bool:
    orders: dict[int, tuple[int, float, list[Tensor]]] = {}
    for device, tensors in wanted.items():
        found = (_bytes_in_script(each) for each in tensors if size_of(each) >= LEAST_CACHED_BYTES)
        if device.link is not None and (own := [each for each in found if each is not None]):
            rank, rate = device.link.rank, cluster.best_link_of(device)["bandwidth_bytes_per_s"]
            orders.setdefault(rank, (rank, rate, []))[2].extend(own)
            cluster.send(device.link, {"do": "prefetch"})
            device.link.flush()
    if orders:
        cluster.stop_prefetch()
        cluster.job.start_prefetch(list(orders.values()))
    return bool(orders)
