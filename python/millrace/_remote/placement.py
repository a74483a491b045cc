"""Decides when a model's weights get new devices.

The first placement comes from the model's structure, so that a copy or a cast of the model never fills the
script's memory. The first training call replaces it from a profile, usually before anything has been sent.
With several GPUs in the script's process it does so only if memory is short, because the script may have made
tensors beside the weights. Frozen weights that their device has no room for are streamed.
"""

from collections import Counter, deque
from collections.abc import Iterable, Mapping
from dataclasses import replace

from torch import Tensor
from torch.nn import Module

from .. import _torch
from .._formats.documents import PlanFile
from .._native import StageChanges
from .._quantized import codes_of
from .._system.cache_folder import check_room_to_save
from . import hooks, moves
from .assignment import Assignment, ProfiledPlan
from .cluster import Cluster
from .device_choice import size_of
from .fitting import ChooseDevices, plan_by_profile, plan_by_structure
from .handle import Handle
from .host_changes import HostChanges
from .planning import DevicePlan, DevicePlanner, names_layout, without_layout
from .structure import LayerCosts, estimated_costs, registered_tensors

_STEPS_WITH_JOINS = 4  # in a row; a moving average takes three to reach the workers


class Placement:
    """``overrule`` gets the first plan's layers and their devices, and returns their final devices."""

    def __init__(
        self,
        model: Module,
        cluster: Cluster,
        planner: DevicePlanner,
        overrule: ChooseDevices | None = None,
    ) -> None:
        self.cluster, self.planner, self._overrule = cluster, planner, overrule
        self.assignment, self.hosts = Assignment(model, cluster, planner), HostChanges(cluster)
        self.weights, self.budget = self.assignment.weights, self.assignment.budget
        self.copies = self.assignment.copies
        self._has_layout = self._has_checked_room = False
        self._settled: object = None  # the model's state when its weights were last placed
        self._joins = deque[int](maxlen=_STEPS_WITH_JOINS + 1)  # the cluster's count after each step
        self._can_train = False  # whether training was then found to fit
        self._guessed_speeds = self._relative_speeds() if cluster.guesses_speeds else None
        hooks.install_for(cluster)
        self._place_by_structure(model)
        self.assignment.open()

    @property
    def profiled(self) -> ProfiledPlan | None:
        return self.assignment.profiled

    def _relative_speeds(self) -> list[float]:
        return [
            device.flops_per_s / self.cluster.script_device.flops_per_s
            for device in self.cluster.live_devices
        ]

    def follow_speeds(self) -> None:
        """Places the weights again if the hosts' speeds were guessed wrongly. Call it before sending them."""
        if self._guessed_speeds is not None and (model := self.assignment.model()) is not None:
            self.cluster.settle_speeds()
            guessed, self._guessed_speeds = self._guessed_speeds, None
            if guessed != self._relative_speeds():
                self._place_by_structure(model)

    def _place_by_structure(self, model: Module, trains: bool = False) -> None:
        if found := plan_by_structure(self.assignment, model, trains, self._overrule):
            self.assignment.adopt_estimate(*found, not trains and not self.assignment.is_profiled)

    def follow_layout(self, keys: Mapping[str, object], weights: Iterable[Tensor]) -> None:
        """Gives a model that has not trained the stages and replicas of these keys. Raises if it cannot.

        Only the first call that reads most of the weights does so. The first training call plans again.
        """
        named = {key: keys[key] for key in ("plan", "workers", "stages", "replicas") if key in keys}
        model, devices = self.assignment.model(), len(self.cluster.live_devices)
        is_due = names_layout(named) and not (self.assignment.is_profiled or self._has_layout)
        if model is None or not is_due or not self.may_replan(weights):
            return
        self._has_layout = True
        if (
            costs := estimated_costs(model, devices, self.cluster.script_device.flops_per_s, trains=False)
        ) is not None:
            named |= {"recompute": "none"}
            plan = self.planner.plan(
                replace(costs, most_replicas=devices), self.budget.taken_by_others(), named
            )
            if error := self.planner.shortage(plan, "the weights"):
                raise error
            self.assignment.adopt_estimate(costs, plan, awaits_adapters=True)

    def refresh(self, trains: bool = False) -> None:
        """Places new weights, and those that the script has replaced or that a lost worker held."""
        if (model := self.assignment.model()) is not None:
            self.cluster.notice_losses()
            self._refresh(model, trains)
            while self.hosts.is_stale:  # moving the weights has shown another loss
                self._refresh(model, trains)

    def _refresh(self, model: Module, trains: bool) -> None:
        cluster, weights, regroupings = self.cluster, self.weights, self.cluster.regroupings
        if self.hosts.devices != cluster.live_devices:
            self._follow_hosts(model)
        moves.move_accumulators(cluster)
        if (
            self._state_of(model) != self._settled
            or weights.has_new_training()
            or (trains and not self._can_train)
        ):
            self._follow(model, trains)
            self._settled, self._can_train = self._state_of(model), trains
        weights.note_versions()
        self.hosts.regroupings = regroupings

    def _state_of(self, model: Module) -> object:
        """Returns a value that stays equal while no weight needs another place."""
        tensors = list(map(codes_of, registered_tensors(model)))
        memory = [
            (each.held.serial, each.held.device)
            if isinstance(each, Handle)
            else _torch.has_storage(each) and _torch.storage_id(each)
            for each in tensors
        ]
        counts = self.cluster.epoch, self.assignment.moves
        return counts, list(map(id, tensors)), [each.requires_grad for each in tensors], memory

    def _follow(self, model: Module, trains: bool) -> None:
        if trains and self._cannot_train():  # after an error, the script may go on with fewer trained weights
            self._place_by_structure(model, trains=True)
        self.assignment.apply()
        if trains and not self._has_checked_room:
            self._check_room_to_save()

    def _check_room_to_save(self) -> None:
        if trained := sum(size for device, size in self.weights.trained_bytes().items() if device.link):
            self._has_checked_room = True
            check_room_to_save((1 + self.planner.optimizer.buffers) * trained)

    def _cannot_train(self) -> bool:
        """Whether a streamed weight is trained, or the devices lack even the room for the gradients."""
        trained = [tensor for tensor, _ in self.weights if tensor.requires_grad]
        memory = sum(map(self.planner.cluster_model.memory_bytes, self.cluster.live_devices))
        return 2 * sum(map(size_of, trained)) > memory or any(
            each in self.weights.streamed for each in trained
        )

    def _follow_hosts(self, model: Module) -> None:
        """Places the weights again after a loss. For a new host, the next training call decides."""
        self.planner.cluster_model.add_new_devices()
        live = self.cluster.live_devices
        if self.profiled is None or any(device.is_lost for device in self.hosts.devices):
            self._place_again(model)
        if not set(self.hosts.devices) >= set(live):
            self.assignment.request_replan()
        self.hosts.devices = live

    def _place_again(self, model: Module) -> None:
        for tensor, _ in self.weights:
            if isinstance(tensor, Handle):
                tensor.held.check()
        profiled, before = self.profiled, self.weights.by_id
        self.budget.reserved = Counter()
        if profiled is None or not before.keys() >= set(map(id, profiled.costs.all_weights())):
            self._place_by_structure(model)
        else:
            self.weights.by_id = {key: each for key, each in before.items() if not each.device.is_lost}
            self.weights.replicas = {}
            # The user's layout may need more devices than are left.
            keys = without_layout(profiled.keys)
            plan = plan_by_profile(self.assignment, profiled.costs, keys)
            self.assignment.adopt(profiled.costs, keys, plan, has_new_hosts=True)

    def end_step(self) -> None:
        """Gives each weight one owner again if the script's steps keep needing whole tensors."""
        self._joins.append(self.cluster.joins_of_slices)
        if self.weights.slicings and len(set(self._joins)) == self._joins.maxlen:
            self.planner.may_slice = False
            self.assignment.request_replan()

    @property
    def may_move_for_speed(self) -> bool:
        return len(self.cluster.gpus) <= 1

    def may_replan(self, weights: Iterable[Tensor]) -> bool:
        """Whether a training call that reads these weights may decide the placement: they are most."""
        read = sum(size_of(each) for each in weights if id(each) in self.weights.by_id)
        return 2 * read > sum(map(size_of, self.weights.tensors())) and self._overrule is None

    def wants_replan(self, weights: Iterable[Tensor]) -> bool:
        is_current = self.profiled is not None and self.profiled.trained >= self.weights.trained()
        return (self.assignment.needs_replan or not is_current) and self.may_replan(weights)

    def own_costs(self, costs: LayerCosts) -> LayerCosts:
        """Returns a call's costs with only the model's weights, and with what is known of their training."""
        own = [[each for each in layer if id(each) in self.weights.by_id] for layer in costs.weights]
        is_partial = any(
            self.weights.is_trained(each) != each.requires_grad for layer in own for each in layer
        )
        return replace(costs, weights=own, hides_training=is_partial and not self.weights.are_few_trained())

    def replan(self, costs: LayerCosts, keys: Mapping[str, object], stages: PlanFile, is_fixed: bool) -> None:
        """Plans for a profiled training call, and moves the weights.

        ``stages`` are where its layers are now, or where they must be if that ``is_fixed``.
        """
        costs = self.own_costs(costs)
        self.assignment.is_profiled = True
        has_sent = self.profiled is not None or any(
            isinstance(each, Handle) and each.held.number for each, _ in self.weights
        )
        if is_fixed:
            plan = plan_by_profile(self.assignment, costs, keys, stages)
        elif names_layout(keys):
            plan = plan_by_profile(self.assignment, costs, keys)
        elif not self.may_move_for_speed:
            plan = plan_by_profile(self.assignment, costs, keys, stages, StageChanges.IF_SHORT)
        else:
            plan = plan_by_profile(
                self.assignment, costs, keys, stages if has_sent else None, StageChanges.IF_SHORT_OR_SLOW
            )
        self.move_to(costs, keys, plan)

    def move_to(self, costs: LayerCosts, keys: Mapping[str, object], plan: DevicePlan) -> None:
        """Moves the weights to where a plan of a profiled call says."""
        self.assignment.adopt(
            costs, keys, plan, has_new_hosts=self.hosts.devices != self.cluster.live_devices
        )
        self.assignment.apply()
