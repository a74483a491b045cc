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
from .fleet import Fleet, Site
from .handle import site_of
from .placed_weights import PlacedWeights
from .planning import SitePlan, SitePlanner
from .sites import size_of
from .structure import weights_of

_LARGE_SHARE = 0.25  # of the script's memory

_budgets = weakref.WeakSet["MemoryBudget"]()
_measured_beside = weakref.WeakKeyDictionary[Fleet, set[int]]()  # the ids of the parameters of that time


class MemoryBudget:
    """One model's share of the memory. ``reserved`` is the most that its plans need at each site."""

    def __init__(self, model: Module, weights: PlacedWeights, planner: SitePlanner) -> None:
        self.weights, self.reserved = weights, Counter[Site]()
        self._fleet, self._planner = weights.fleet, planner
        self._free_own_memory(model)

    def open(self) -> None:
        """Lets the fleet's other models see this one."""
        _budgets.add(self)

    def close(self) -> None:
        _budgets.discard(self)

    def others(self) -> list["MemoryBudget"]:
        return [each for each in _budgets if each is not self and each._fleet is self._fleet]

    def _free_own_memory(self, model: Module) -> None:
        """Counts as free what the weights occupied when the fleet was measured, since plans include them."""
        fleet = self._fleet
        if fleet not in _measured_beside:
            weights = (each for each in plain_tensors() if type(each) is torch.nn.Parameter)
            _measured_beside[fleet] = set(map(id, weights))
        for each in weights_of(model):
            if id(each) in _measured_beside[fleet] and type(each) is torch.nn.Parameter:
                _measured_beside[fleet].remove(id(each))
                if (site := site_of(each, fleet)).device == each.device and not is_in_file(each):
                    site.memory_bytes += size_of(each)

    def _footprint(self, weights: Iterable[Tensor], copies: int) -> Counter[Site]:
        """Returns the bytes of these weights, with so many ``copies`` of the trained ones at their holders.

        Streamed weights take memory only during their own calls, and do not count.
        """
        found = Counter[Site]()
        for each in {id(each): each for each in weights if each not in self.weights.streamed}.values():
            group, size = self.weights.group_of_weight(each), size_of(each)
            holder = self.weights.holder_of(each) if id(each) in self.weights.by_id else self._fleet.home
            for site in {*group, holder}:
                own = copies if site is holder else min(copies, 2)  # the weight and its gradient
                found[site] += size * (own if each.requires_grad else 1)
        return found

    def taken_beside(self, weights: Iterable[Tensor]) -> Counter[Site]:
        """Returns the memory that the model's other weights and the other models need."""
        copies = 2 + self._planner.optimizer.buffers  # with the weight and its gradient
        own = set(map(id, weights))
        others = (each for each in self.weights.tensors() if id(each) not in own)
        return self._footprint(others, copies) + self.taken_by_others()

    def taken_by_others(self) -> Counter[Site]:
        """Returns the memory of the other models. One that has not been trained needs only its weights."""
        taken = Counter[Site]()
        for other in self.others():
            taken += other.reserved | other._footprint(other.weights.tensors(), 1)
        return taken

    def reserve(self, plan: SitePlan) -> None:
        needed = Counter({site: int(size) for site, size in plan.needed_bytes.items()})
        self.reserved |= needed - self.taken_by_others()

    def all_placed(self) -> list[Tensor]:
        """Returns the weights of all models of the fleet."""
        return [tensor for each in (self, *self.others()) for tensor in each.weights.tensors()]

    def warn_of_unplaced_models(self) -> None:
        """Warns if models without a placement take much of the script's memory."""
        home, placed = self._fleet.home, set(map(id, self.all_placed()))
        foreign = {
            _torch.storage_id(each): size_of(each)
            for each in plain_tensors()
            if type(each) is torch.nn.Parameter and id(each) not in placed
            if each.device == home.device and _torch.has_storage(each)
        }
        own = set(map(_torch.storage_id, self.weights.tensors()))
        size = sum(size for key, size in foreign.items() if key not in own)
        if size > _LARGE_SHARE * (memory := self._planner.cluster.memory_bytes(home)):
            warn(
                f"millrace: another model, such as a reference, takes {byte_count(size)} of the "
                f"{byte_count(memory)} on {home.name}; pass it to millrace.parallelize too"
            )
