"""Accounts for the memory that a call's plan does not know of: other weights, and other models."""

import weakref
from collections import Counter
from collections.abc import Iterable

import torch
from torch import Tensor
from torch.nn import Module

from .. import _torch
from .._errors import warn
from .._tensors.exports import plain_tensors
from .._tensors.mapped import is_in_file
from .._wording import byte_count
from .cluster import Cluster, ClusterDevice
from .device_choice import size_of
from .handle import location_of
from .placed_weights import PlacedWeights
from .planning import DevicePlan, DevicePlanner
from .structure import weights_of

_LARGE_SHARE = 0.25  # of the script's memory

_budgets = weakref.WeakSet["MemoryBudget"]()
_measured_beside = weakref.WeakKeyDictionary[Cluster, set[int]]()  # the ids of the parameters of that time


class MemoryBudget:
    """One model's share of the memory. ``reserved`` is the most that its plans need at each device."""

    def __init__(self, model: Module, weights: PlacedWeights, planner: DevicePlanner) -> None:
        self.weights, self.reserved = weights, Counter[ClusterDevice]()
        self._cluster, self._planner = weights.cluster, planner
        self._free_own_memory(model)

    def open(self) -> None:
        """Lets the cluster's other models see this one."""
        _budgets.add(self)

    def close(self) -> None:
        _budgets.discard(self)

    def others(self) -> list["MemoryBudget"]:
        return [each for each in _budgets if each is not self and each._cluster is self._cluster]

    def _free_own_memory(self, model: Module) -> None:
        """Counts as free what the weights occupied when the cluster was measured, as plans include them."""
        cluster = self._cluster
        if cluster not in _measured_beside:
            weights = (each for each in plain_tensors() if type(each) is torch.nn.Parameter)
            _measured_beside[cluster] = set(map(id, weights))
        for each in weights_of(model):
            if id(each) in _measured_beside[cluster] and type(each) is torch.nn.Parameter:
                _measured_beside[cluster].remove(id(each))
                if (device := location_of(each, cluster)).torch_device == each.device and not is_in_file(
                    each
                ):
                    device.memory_bytes += size_of(each)

    def _footprint(self, weights: Iterable[Tensor], copies: int) -> Counter[ClusterDevice]:
        """Returns the bytes of these weights, with so many ``copies`` of the trained ones where they live.

        Streamed weights take memory only during their own calls, and do not count.
        """
        found = Counter[ClusterDevice]()
        for each in {id(each): each for each in weights if each not in self.weights.streamed}.values():
            group, size = self.weights.group_of_weight(each), size_of(each)
            location = (
                self.weights.device_holding(each)
                if id(each) in self.weights.by_id
                else self._cluster.script_device
            )
            for device in {*group, location}:
                own = copies if device is location else min(copies, 2)  # the weight and its gradient
                found[device] += size * (own if each.requires_grad else 1)
        return found

    def taken_beside(self, weights: Iterable[Tensor]) -> Counter[ClusterDevice]:
        """Returns the memory that the model's other weights and the other models need."""
        copies = 2 + self._planner.optimizer.buffers  # with the weight and its gradient
        own = set(map(id, weights))
        others = (each for each in self.weights.tensors() if id(each) not in own)
        return self._footprint(others, copies) + self.taken_by_others()

    def taken_by_others(self) -> Counter[ClusterDevice]:
        """Returns the memory of the other models. One that has not been trained needs only its weights."""
        taken = Counter[ClusterDevice]()
        for other in self.others():
            taken += other.reserved | other._footprint(other.weights.tensors(), 1)
        return taken

    def reserve(self, plan: DevicePlan) -> None:
        needed = Counter({device: int(size) for device, size in plan.needed_bytes.items()})
        self.reserved |= needed - self.taken_by_others()

    def all_placed(self) -> list[Tensor]:
        """Returns the weights of all models of the cluster."""
        return [tensor for each in (self, *self.others()) for tensor in each.weights.tensors()]

    def warn_of_unplaced_models(self) -> None:
        """Warns if models without a placement take much of the script's memory."""
        script_device, placed = self._cluster.script_device, set(map(id, self.all_placed()))
        foreign = {
            _torch.storage_id(each): size_of(each)
            for each in plain_tensors()
            if type(each) is torch.nn.Parameter and id(each) not in placed
            if each.device == script_device.torch_device and _torch.has_storage(each)
        }
        own = set(map(_torch.storage_id, self.weights.tensors()))
        size = sum(size for key, size in foreign.items() if key not in own)
        if size > _LARGE_SHARE * (memory := self._planner.cluster_model.memory_bytes(script_device)):
            warn(
                f"millrace: another model, such as a reference, takes {byte_count(size)} of the "
                f"{byte_count(memory)} on {script_device.name}; pass it to millrace.parallelize too"
            )
