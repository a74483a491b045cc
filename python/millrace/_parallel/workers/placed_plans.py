"""Makes and keeps the plans of a placed model's calls."""

import contextlib
import itertools
import json
import math
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from torch import Tensor

from ..._convert.calls.graphs import CallGraphs
from ..._errors import Error, warn
from ..._remote.cluster import ClusterDevice, Group
from ..._remote.device_choice import size_of
from ..._remote.placement import Placement
from ..._remote.planning import DevicePlan, names_layout, stages_of, without_layout
from ..._remote.structure import LayerCosts
from ..._script.memory import OptimizerNeeds, process_memory
from ..layout import CallPlan, Layout, elements
from ..reporting.report import Report
from .placed_keys import LayoutKeys
from .placed_profiles import CallProfile, costs_of, profile_of, tensors_of_layers
from .placed_summary import spans_of, summary_rows
from .step_meter import StepMeter

_SHORT_OF_MEMORY = 0.75  # the share of a device's memory from which longer inputs are planned again
_GROWTH_IN_SHORT_MEMORY = 1.2
_WORTH_PLANNING = 0.95  # of the assumed memory, below which a plan that was short of it is made again
_PLANNING_ERRORS = ("invalid-argument", "unsupported", "out-of-memory")


@dataclass(eq=False, kw_only=True)
class PlacedPlan(CallPlan):
    groups: list[Group]  # by layer
    ranks: list[ClusterDevice]  # those that the plan numbers
    link_ratios: list[int] = field(default_factory=list)  # see DevicePlan
    meter: StepMeter = field(default_factory=StepMeter)

    @property
    def stages(self) -> int:
        """The schedule gives each streamed layer a stage of its own, which does not count here."""
        return len(list(itertools.groupby(self.groups))) if self.streamed else len(self.fields["stages"])

    @property
    def has_equal_copies(self) -> bool:
        """Whether each copy of the pipeline runs consecutive microbatches."""
        return self.fields["schedule"].endswith("-placed")


@dataclass
class MainPlan:
    """The plan of the call that has decided the placement."""

    placed: PlacedPlan
    prediction: DevicePlan
    costs: LayerCosts
    keys: Mapping[str, Any]


class PlacedPlans:
    """``spare_bytes`` is as for ``Workers``.

    ``replans`` counts the events after which earlier steps say nothing about the main plan's.
    """

    def __init__(self, layout: Layout, placement: Placement, report: Report, keys: LayoutKeys) -> None:
        self.spare_bytes = self.replans = 0
        self._layout, self._placement, self._report = layout, placement, report
        self._cluster, self._keys = placement.cluster, keys
        self._threads: int = layout.parallel.get("threads", self._cluster.script_device.threads)
        # Each profile has the first plan that was made of it, which tells the inputs that it suits.
        self._profiles: dict[object, tuple[CallPlan, CallProfile]] = {}
        self._plans: dict[object, PlacedPlan] = {}
        self._main: MainPlan | None = None
        self._described, self._has_warned = list[object](), False
        self._devices = self._cluster.live_devices  # those of the kept plans

    @property
    def main(self) -> MainPlan | None:
        """None while there is none for the present hosts."""
        return self._main if self._main and self._main.placed.ranks == self._cluster.live_devices else None

    @property
    def may_change(self) -> bool:
        """False if the user has given a plan file."""
        return self._keys.file is None

    def for_evaluation(self, graphs: CallGraphs, samples: int, weights: Mapping[str, Tensor]) -> PlacedPlan:
        """Returns the plan of a call without a backward pass, which needs no profile."""
        planner, (names, layers) = self._placement.planner, _layers_of(graphs, weights)
        groups = self._groups_of(layers)
        keys, _ = self._layout.placed_keys(graphs, None, False, samples, {group[0] for group in groups})
        flags = self._placement.weights.streamed.of_layers(layers)
        fields = planner.stages(names, groups, flags, keys["schedule"])
        fields["microbatches"], fields["threads"] = keys["microbatches"], self._threads
        plan = PlacedPlan(
            fields,
            samples,
            "",
            groups=planner.groups_of(fields),
            ranks=self._cluster.live_devices,
            streamed=self._streamed(weights),
        )
        if self._main and plan.has_equal_copies and set(plan.groups) == set(self._main.placed.groups):
            fields["microbatch_sizes"] = _sizes_like(self._main.placed, keys["microbatches"])
        return plan

    def for_training(
        self,
        graphs: CallGraphs,
        order: str,
        checkpoints: bool,
        inputs: Sequence[Tensor],
        weights: Mapping[str, Tensor],
    ) -> PlacedPlan:
        """Finds or makes a plan. The first call that reads most of the weights may move them."""
        if self._devices != self._cluster.live_devices:
            self._devices, self._described = self._cluster.live_devices, []
            self._keys.restore()
            self.replace_plans()
            self.replans += 1
        placement, manifest, samples = self._placement, graphs.manifest, len(inputs[0])
        (names, layers), own = _layers_of(graphs, weights), list(weights.values())
        of_call, note = self._layout.placed_keys(graphs, order, checkpoints, samples, self._cluster.devices)
        shapes = [(each["kind"], each["shape"]) for each in manifest["tensors"]]
        kind = json.dumps([names, shapes, manifest["whole_batch"], manifest["inputs"]])
        earlier, profile = self._profiles.get(kind, (None, ({}, [])))
        if is_new := earlier is None or not earlier.suits(inputs):
            config, is_whole = self._layout.runner_config, of_call.get("microbatches") == 1
            profile = profile_of(
                graphs,
                inputs,
                weights,
                self._cluster,
                config,
                self._threads,
                is_whole,
                lambda: self._before_first_replan(own),
            )
            if (
                self._cluster.script_device.torch_device.type == "cpu" and not self._profiles
            ):  # before the optimizer's state
                self._cluster.script_device.process = process_memory(placement.budget.all_placed())
        costs = costs_of(graphs, profile, layers, inputs, of_call)

        def cache_key() -> object:
            return kind, json.dumps(of_call), frozenset(self._streamed(weights)), *self._groups_of(layers)

        if placement.wants_replan(own):
            self._replan(costs, of_call)
        if not is_new and (known := self._plans.get(cache_key())) and known.suits(inputs):
            return known
        plan, keys = self._scheduled(costs, of_call)
        if placement.planner.shortage(plan) and placement.may_replan(own):
            with contextlib.suppress(Error):  # the summary warns instead
                self._replan(costs, of_call)  # these inputs are larger, and more may have to be streamed
            plan, keys = self._scheduled(costs, of_call)
        placement.budget.reserve(plan)
        placed = self._plans[cache_key()] = PlacedPlan(
            plan.fields | {"threads": self._threads},
            samples,
            "" if plan.fields["microbatches"] == 1 and _divides(plan, costs) else note,
            groups=plan.groups,
            ranks=self._cluster.live_devices,
            streamed=self._streamed(weights),
            link_ratios=plan.link_ratios,
            sums_calls=placement.planner.sums_calls(costs),
        )
        if placement.planner.largest_share(plan) > _SHORT_OF_MEMORY or any(plan.streamed):
            placed.most_elements = _GROWTH_IN_SHORT_MEMORY * elements(inputs)
        if is_new:
            self._profiles[kind] = placed, profile
            self.replans += 1
        is_main = self.is_planned_for(costs)
        placed.details = self._describe(costs, plan, keys, predicts=is_main)
        if is_main or placement.profiled is None:
            self._main = MainPlan(placed, plan, placement.own_costs(costs), keys)
        return placed

    def _before_first_replan(self, weights: Sequence[Tensor]) -> None:
        if not self._placement.assignment.is_profiled and self._placement.may_replan(weights):
            self._placement.budget.warn_of_unplaced_models()

    def _replan(self, costs: LayerCosts, of_call: dict[str, Any]) -> None:
        """Lets a call decide the placement. Keys that no plan can follow are dropped, with a warning."""
        placement, given = self._placement, self._keys.stages_for(costs.names)
        present = placement.planner.stages(costs.names, self._groups_of(costs.weights))
        self._plans.clear()
        self.replans += 1
        try:
            placement.replan(costs, self._keys.beside(of_call), given or present, is_fixed=given is not None)
        except Error as error:
            if error.code not in _PLANNING_ERRORS or not (given or names_layout(self._keys.keys)):
                raise
            self._keys.drop(error.message)
            self._replan(costs, of_call)

    def is_planned_for(self, costs: LayerCosts) -> bool:
        """Whether the call has the layers and weights of the one that has decided the placement."""
        profiled, by_id = self._placement.profiled, self._placement.weights.by_id
        return (
            profiled is not None
            and profiled.costs.names == costs.names
            and all(
                [id(each) for each in own if id(each) in by_id] == list(map(id, others))
                for own, others in zip(costs.weights, profiled.costs.weights, strict=True)
            )
        )

    def _scheduled(self, costs: LayerCosts, of_call: dict[str, Any]) -> tuple[DevicePlan, dict[str, Any]]:
        """Plans a call for weights that stay where they are. Returns its keys too."""
        placement, keys = self._placement, of_call | {"plan": without_layout(self._keys.keys)["plan"]}
        groups = self._groups_of(costs.weights)
        # Unequally replicated stages cannot share the statistics of batch norm, so only the owners compute.
        is_whole = costs.mixes_samples and of_call.get("microbatches") == 1
        if only_owners := is_whole and len(set(map(len, groups))) > 1:
            owners = map(self._owner_rank, costs.weights, groups)
            groups = [(self._cluster.live_devices[rank],) for rank in owners]
        if placement.profiled is not None and self.is_planned_for(costs) and not only_owners:
            keys = (
                self._keys.beside(of_call)
                if names_layout(placement.profiled.keys) or self._keys.file
                else keys
            )
            stages = placement.profiled.plan.fields
            stages = stages if self._keys.file else stages_of(stages)
        else:
            flags = placement.weights.streamed.of_layers(costs.weights)
            stages = placement.planner.stages(costs.names, groups, flags)
            stages["weight_owners"] = list(map(self._owner_rank, costs.weights, groups))
        taken = placement.budget.taken_beside(costs.all_weights())
        return placement.planner.plan(costs, taken, keys, stages=stages), keys

    def _owner_rank(self, layer: Sequence[Tensor], group: Group) -> int:
        weights = self._placement.weights
        trained = (each for each in layer if id(each) in weights.by_id and weights.is_trained(each))
        return self._cluster.live_devices.index(next(map(weights.device_holding, trained), group[0]))

    def use_optimizer(self, needs: OptimizerNeeds) -> None:
        """Replaces the assumed optimizer. If that matters for the memory or the calls, it plans again."""
        placement, planner, main = self._placement, self._placement.planner, self.main
        planner.optimizer = needs
        if main is None:
            return
        taken = placement.budget.taken_beside(main.costs.all_weights())
        plan = planner.predict(main.costs, taken, main.prediction.fields)
        has_shrunk = planner.largest_share(plan) < _WORTH_PLANNING * planner.largest_share(main.prediction)
        is_misjudged = planner.shortage(plan) or (has_shrunk and main.placed.most_elements < math.inf)
        if is_misjudged or (needs.calls > 1 and planner.sums_calls(main.costs)):
            self._plans.clear()
            placement.assignment.request_replan()
        else:
            main.prediction = plan
            self.describe_main()

    def describe_main(self) -> None:
        """Renews the main plan's summary, after its prediction has changed."""
        if (main := self._main) is not None:
            predicts = self.is_planned_for(main.costs)
            main.placed.details = self._describe(main.costs, main.prediction, main.keys, predicts)

    def end_step(self) -> None:
        """Follows each optimizer step."""
        if self._placement.profiled is None and (self._keys.file or names_layout(self._keys.keys)):
            self._keys.drop("no converted call reads most of the weights")

    def replace_plans(self) -> None:
        """Makes the next calls plan again."""
        for plan in (*([self._main.placed] if self._main else ()), *self._plans.values()):
            plan.is_replaced = True
        self._plans.clear()
        self._main = None

    def forget_weights(self) -> None:
        """Drops the references to the model's weights."""
        self._main = None

    def _streamed(self, weights: Mapping[str, Tensor]) -> set[str]:
        return {name for name, each in weights.items() if each in self._placement.weights.streamed}

    def _groups_of(self, layers: Sequence[Sequence[Tensor]]) -> list[Group]:
        """Returns where most of each layer's weights are. A layer without any joins its neighbour."""
        found = []
        for weights in layers:
            sizes = Counter[Group]()
            for each in weights:
                if group := self._placement.weights.group_of_weight(each):
                    sizes[group] += size_of(each)
            found.append(max(sizes, key=sizes.__getitem__, default=()))
        first = next(filter(None, found), (self._cluster.script_device,))
        return list(itertools.accumulate(found, lambda before, own: own or before, initial=first))[1:]

    def _describe(
        self, costs: LayerCosts, plan: DevicePlan, keys: Mapping[str, object], predicts: bool
    ) -> list[tuple[str, str]]:
        """Returns the rows of the plan's summary. It prints them if the placement is new."""
        placement = self._placement
        rows = summary_rows(placement, costs, plan, keys, predicts)
        self.spare_bytes = self._bytes_for_copies(plan)
        state = [spans_of(placement), placement.weights.keeps_trained, plan.streamed.count(True)]
        if state != self._described:
            self._described = state
            self._report.say_table(rows)
        if not self._has_warned and (error := placement.planner.shortage(plan)):
            self._has_warned = True
            warn(f"millrace: {error.message}")
        return rows

    def _bytes_for_copies(self, plan: DevicePlan) -> int:
        """Returns the bytes of all trained weights if each device has room to copy its own, and else 0."""
        trained, memory = (
            self._placement.weights.trained_bytes(),
            self._placement.planner.cluster_model.memory_bytes,
        )
        has_room = all(
            needed + trained[device] <= memory(device) for device, needed in plan.needed_bytes.items()
        )
        return trained.total() if has_room else 0


def _layers_of(graphs: CallGraphs, weights: Mapping[str, Tensor]) -> tuple[list[str], list[list[Tensor]]]:
    """Returns the names of the layers, and the weights that each reads."""
    names = [layer["name"] for layer in graphs.manifest["layers"]]
    return names, [[weights[name] for name in sorted(read)] for read in tensors_of_layers(graphs.manifest)]


def _divides(plan: DevicePlan, costs: LayerCosts) -> bool:
    """Whether the plan's devices work at once, although it has one microbatch."""
    is_replicated = all(len(group) > 1 for group in plan.groups) and costs.most_replicas > 1
    return is_replicated or len(plan.used_devices) == 1


def _sizes_like(plan: PlacedPlan, microbatches: int) -> list[int]:
    """Returns sizes that give each copy of the pipeline its share under ``plan``, in so many microbatches."""
    each = plan.fields["microbatches"]
    sizes = plan.fields.get("microbatch_sizes", [1] * each * plan.replicas)
    shares = [sum(sizes[start : start + each]) for start in range(0, len(sizes), each)]
    return [share for share in shares for _ in range(microbatches)]
