"""Keeps a model's weights at the devices that its last plan has given them."""

import weakref
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass

from torch.nn import Module

from .cluster import Cluster
from .copies import WeightCopies
from .handle import Handle
from .memory_budget import MemoryBudget
from .mover import Mover
from .operands import forget_copies
from .placed_weights import PlacedWeights
from .planning import DevicePlan, DevicePlanner
from .storage import Progress, fetch, review_only_copies, upload
from .structure import LayerCosts

_assignments = weakref.WeakSet["Assignment"]()


@dataclass
class ProfiledPlan:
    """A plan from a profile, with the ``keys`` of ``parallel`` and the weights that were ``trained`` then."""

    costs: LayerCosts
    keys: Mapping[str, object]
    plan: DevicePlan
    trained: set[int]


class Assignment:
    """``profiled`` is the last plan from a profile, while it holds. ``moves`` counts each ``apply``."""

    def __init__(self, model: Module, cluster: Cluster, planner: DevicePlanner) -> None:
        self.cluster, self.planner, self.weights = cluster, planner, PlacedWeights(cluster)
        self.budget, self.copies = MemoryBudget(model, self.weights, planner), WeightCopies(cluster)
        self.model, self._mover = weakref.ref(model), Mover(model, self.weights)
        self.profiled: ProfiledPlan | None = None
        self.is_profiled = self.needs_replan = False
        self.moves = 0

    def open(self) -> None:
        """Lets the cluster's other models see this one."""
        self.budget.open()
        _assignments.add(self)

    def others(self) -> list["Assignment"]:
        return [each for each in _assignments if each is not self and each.cluster is self.cluster]

    def request_replan(self) -> None:
        """Makes the next training call plan the placement again."""
        self.budget.reserved, self.needs_replan = Counter(), True
        self.cluster.epoch += 1

    def adopt_estimate(self, costs: LayerCosts, plan: DevicePlan, awaits_adapters: bool) -> None:
        """Takes a plan from the model's structure, and moves the weights."""
        self.weights.by_id, self.weights.replicas = {}, {}
        self.weights.streamed.keep(())
        self.budget.reserved, self.profiled = Counter(), None
        self.weights.assign(costs, plan, awaits_adapters)
        self._forget_copies()
        self.apply()

    def adopt(
        self, costs: LayerCosts, keys: Mapping[str, object], plan: DevicePlan, has_new_hosts: bool
    ) -> None:
        """Takes the plan of a profiled call. Nothing moves before ``apply``."""
        had_replicas = bool(self.weights.replicas)
        self.weights.assign(costs, plan)
        self.profiled, self.needs_replan = ProfiledPlan(costs, keys, plan, self.weights.trained()), False
        if had_replicas or self.weights.replicas or has_new_hosts:
            self._forget_copies()

    def _forget_copies(self) -> None:
        self.copies.keep(lambda key, device: device in self.weights.replicas.get(key, ()))
        self.cluster.epoch += 1

    def apply(self) -> None:
        """Moves the weights to their devices. New ones join their neighbours."""
        if (model := self.model()) is None:
            return
        self.moves += 1
        self.cluster.stop_prefetch()  # which shares their memory
        self.weights.follow(model)
        self.weights.keeps_trained = self._should_keep_trained()
        self._mover.apply(model)
        if self.weights.keeps_trained and self.weights.trained():  # some may have been frozen only now
            fetch(
                each.held
                for each, _ in self.weights
                if isinstance(each, Handle) and each.held.is_irreplaceable
            )
        review_only_copies(self.cluster)

    def _should_keep_trained(self) -> bool:
        if self.planner.trained_weights != "auto":
            return self.planner.trained_weights == "script"
        if self.profiled is not None and self.profiled.trained >= self.weights.trained():
            return self.profiled.plan.keeps_trained
        return self.weights.are_few_trained()

    def free_memory(self) -> None:
        """Streams all that can be streamed, until the next training call plans again."""
        weights = self.weights
        if self.model() is None or not (able := weights.streamed.able_devices(weights.tensors())):
            return
        layers, flags = [[tensor] for tensor, _ in weights], [device in able for _, device in weights]
        weights.streamed.choose(layers, flags, weights.streamable(weights.by_id, not self.is_profiled))
        self.profiled = None
        self.request_replan()
        self.apply()

    def upload(self, progress: Progress) -> None:
        """Sends the weights that the workers lack."""
        handles = (each for each, _ in self.weights if isinstance(each, Handle))
        upload((each.held for each in handles if id(each) not in self.weights.slicings), progress)

    def release(self) -> None:
        """Brings back the weights and what follows them."""
        self.cluster.stop_prefetch()
        self.copies.keep(lambda key, device: False)
        self._mover.bring_back(self.model(), [other.weights for other in self.others()])

    def close(self) -> bool:
        """Returns whether this was the cluster's last model."""
        _assignments.discard(self)
        self.budget.close()
        self.weights.by_id, self.profiled = {}, None
        self.copies.keep(lambda key, device: False)
        self._mover.announce_targets(None)
        self.weights.streamed.keep(())
        if is_last := not self.others():
            forget_copies(self.cluster)
        return is_last
