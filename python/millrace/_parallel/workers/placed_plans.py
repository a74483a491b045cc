"""Profiles the calls of a placed model, and keeps their plans."""

import contextlib
import itertools
import json
import math
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor

from ... import _native
from ..._convert.calls.graphs import CallGraphs
from ..._convert.ir import half
from ..._convert.ir.model_format import Manifest, graphs_of, tensors_read
from ..._convert.module.elsewhere import with_examples
from ..._devices import moved
from ..._errors import Error, warn
from ..._formats import PlanFile
from ..._plan import stage_replicas
from ..._remote.fleet import Site
from ..._remote.placement import Placement
from ..._remote.planning import SitePlan
from ..._remote.sites import size_of
from ..._remote.structure import LayerCosts
from ..._script_memory import OptimizerNeeds, process_memory
from ..layout import CallPlan, Layout, elements
from ..reporting.report import Report
from .placed_summary import spans_of, summary_rows

_SHORT_OF_MEMORY = 0.75  # the share of a site's memory from which longer inputs are planned again
_GROWTH_IN_SHORT_MEMORY = 1.2
_WORTH_PLANNING = 0.95  # of the assumed memory, below which a plan that was short of it is made again

_Profile = tuple[dict[str, object], list[tuple[str, str, str, int]]]  # with the tied weights


@dataclass(eq=False, kw_only=True)
class PlacedPlan(CallPlan):
    sites: list[Site]  # by layer
    ranks: list[Site]  # those that the plan numbers
    link_ratios: list[int] = field(default_factory=list)  # see SitePlan

    @property
    def stages(self) -> int:
        """The schedule gives each streamed layer a stage of its own, which does not count here."""
        return len(list(itertools.groupby(self.sites)))


def tensors_of_layers(manifest: Manifest) -> list[set[str]]:
    return [
        {*layer["parameters"], *layer["buffers"]}.union(*map(tensors_read, graphs_of(layer)))
        for layer in manifest["layers"]
    ]


def warn_of_ignored(key: str, reason: str = "each host or GPU runs one stage") -> None:
    warn(f"millrace: parallel[{key!r}] has no effect, because {reason}")


def sites_in_file(path: str, sites: Sequence[Site]) -> dict[str, Site]:
    """Returns the site of each layer of a plan file. It warns and returns none if they cannot follow it."""
    plan: PlanFile = json.loads(_native.read_plan(path))
    if plan.get("split_parts", 1) > 1 or max(stage_replicas(plan)) > 1:
        warn_of_ignored("plan", "placed weights have no replicas or splits")
    elif max(stage["ranks"][0] for stage in plan["stages"]) >= len(sites):
        warn_of_ignored("plan", f"it has more ranks than the {len(sites)} hosts or GPUs")
    else:
        return {layer: sites[stage["ranks"][0]] for stage in plan["stages"] for layer in stage["layers"]}
    return {}


class PlacedPlans:
    """``file_sites`` are those of a plan file. ``spare_bytes`` is as for ``Workers``."""

    def __init__(
        self, layout: Layout, placement: Placement, report: Report, file_sites: dict[str, Site]
    ) -> None:
        self.spare_bytes = 0
        self._layout, self._placement, self._report = layout, placement, report
        self._fleet, self._file_sites = placement.fleet, file_sites
        self._threads: int = layout.parallel.get("threads", self._fleet.home.threads)
        # Each profile has the first plan that was made of it, which tells the inputs that it suits.
        self._profiles: dict[object, tuple[CallPlan, _Profile]] = {}
        self._plans: dict[object, PlacedPlan] = {}
        self._last: tuple[PlacedPlan, SitePlan, Callable[[], SitePlan], Mapping[str, Any]] | None = None
        self._described, self._has_warned = list[object](), False

    def for_evaluation(self, graphs: CallGraphs, samples: int, weights: Mapping[str, Tensor]) -> PlacedPlan:
        """Returns the plan of a call without a backward pass, which needs no profile."""
        names, layers = _layers_of(graphs, weights)
        sites = self._sites_of(layers)
        keys, _ = self._layout.placed_keys(graphs, None, False, samples, set(sites))
        flags = self._placement.weights.streamed.of_layers(layers)
        fields = self._placement.planner.stages(names, sites, flags, keys["schedule"])
        fields["microbatches"], fields["threads"] = keys["microbatches"], self._threads
        streamed = self._streamed(weights)
        return PlacedPlan(fields, samples, "", sites=sites, ranks=self._fleet.live_sites, streamed=streamed)

    def for_training(
        self,
        graphs: CallGraphs,
        order: str,
        checkpoints: bool,
        inputs: Sequence[Tensor],
        weights: Mapping[str, Tensor],
    ) -> PlacedPlan:
        """Finds or makes a plan. The first call that reads most of the weights may move them."""
        placement, manifest, samples = self._placement, graphs.manifest, len(inputs[0])
        (names, layers), own = _layers_of(graphs, weights), list(weights.values())
        keys, note = self._layout.placed_keys(graphs, order, checkpoints, samples, self._fleet.sites)
        shapes = [(each["kind"], each["shape"]) for each in manifest["tensors"]]
        kind = json.dumps([names, shapes, manifest["whole_batch"], manifest["inputs"]])
        earlier, profile = self._profiles.get(kind, (None, ({}, [])))
        if is_new := earlier is None or not earlier.suits(inputs):
            profile = self._profile(graphs, inputs, weights, keys.get("microbatches") == 1)
        dtype = half.compute_dtype(graphs.trace) or torch.float32
        costs = LayerCosts(profile[0], names, layers, samples, profile[1], dtype=dtype)
        given = self._given_sites(names) if placement.may_review(own) else None

        def review() -> None:
            placement.review(costs, keys, given or self._sites_of(layers), is_fixed=given is not None)

        def scheduled() -> SitePlan:
            sites, flags = given or self._sites_of(layers), placement.weights.streamed.of_layers(layers)
            taken = placement.ledger.taken_beside(own)
            return placement.planner.plan(costs, taken, keys, sites=sites, streamed=flags)

        def cache_key() -> object:
            return kind, json.dumps(keys), frozenset(self._streamed(weights)), *self._sites_of(layers)

        if placement.wants_review(own):
            review()
        if not is_new and (known := self._plans.get(cache_key())) and known.suits(inputs):
            return known
        plan = scheduled()
        if placement.planner.shortage(plan) and placement.may_review(own):
            with contextlib.suppress(Error):  # the summary warns instead
                review()  # these inputs are larger, and more weights may have to be streamed
            plan = scheduled()
        placement.ledger.reserve(plan)
        placed = self._plans[cache_key()] = PlacedPlan(
            plan.fields | {"threads": self._threads},
            samples,
            note,
            self._describe(plan, samples, keys),
            sites=plan.sites,
            ranks=self._fleet.live_sites,
            streamed=self._streamed(weights),
            link_ratios=plan.link_ratios,
        )
        if placement.planner.largest_share(plan) > _SHORT_OF_MEMORY or any(plan.streamed):
            placed.most_elements = _GROWTH_IN_SHORT_MEMORY * elements(inputs)
        if is_new:
            self._profiles[kind] = placed, profile
        self._last = placed, plan, scheduled, keys
        return placed

    def use_optimizer(self, needs: OptimizerNeeds) -> None:
        """Replaces the assumed optimizer. If that matters for the memory, the next call plans again."""
        planner, last, self._last = self._placement.planner, self._last, None
        planner.optimizer = needs
        if last is None or last[0].ranks != self._fleet.live_sites:
            return
        placed, assumed, scheduled, keys = last
        plan = scheduled()
        has_shrunk = planner.largest_share(plan) < _WORTH_PLANNING * planner.largest_share(assumed)
        if planner.shortage(plan) or (has_shrunk and placed.most_elements < math.inf):
            self._plans.clear()
            self._placement.forget_review()
        else:
            placed.details = summary_rows(self._placement, plan, placed.samples, keys)

    def forget_weights(self) -> None:
        """Drops the references to the last call's weights, which only ``use_optimizer`` needs."""
        self._last = None

    def _given_sites(self, names: list[str]) -> list[Site] | None:
        """Returns the plan file's site for each of these layers, or None if there is no such file."""
        if self._file_sites and list(self._file_sites) != names:
            warn_of_ignored("plan", f"its layers are not those of the call: {', '.join(names)}")
            self._file_sites = {}
        sites = list(self._file_sites.values())
        return sites if sites and not any(site.is_lost for site in sites) else None

    def _streamed(self, weights: Mapping[str, Tensor]) -> set[str]:
        return {name for name, each in weights.items() if each in self._placement.weights.streamed}

    def _sites_of(self, layers: Sequence[Sequence[Tensor]]) -> list[Site]:
        """Returns where most of each layer's weights are. A layer without any joins the one before."""
        sites = [self._fleet.home]
        for weights in layers:
            sizes = Counter[Site]()
            for each in weights:
                if (site := self._placement.weights.site_of_weight(each)) is not None:
                    sizes[site] += size_of(each)
            sites.append(max(sizes, key=sizes.__getitem__, default=sites[-1]))
        return sites[1:]

    def _profile(
        self, graphs: CallGraphs, inputs: Sequence[Tensor], weights: Mapping[str, Tensor], is_whole: bool
    ) -> _Profile:
        batch = len(inputs[0])
        samples = batch if is_whole else min(batch, max(2, batch // (4 * len(self._fleet.sites))))
        tensors = {name: each.detach().contiguous() for name, each in with_examples(dict(weights)).items()}
        config, example = json.loads(self._layout.runner_config), moved(list(inputs), "cpu")
        home = self._fleet.home.device
        config["train"]["device"] = str(home) if home.type == "cuda" else home.type
        profile, ties = _native.profile_call(
            graphs.native, tensors, example, samples, self._threads, json.dumps(config)
        )
        if home.type == "cpu" and not self._profiles:  # later, the optimizer's state would count too
            self._fleet.home.process = process_memory(self._placement.ledger.all_placed())
        return json.loads(profile), ties

    def _describe(self, plan: SitePlan, samples: int, keys: Mapping[str, object]) -> list[tuple[str, str]]:
        """Returns the rows of the plan's summary. It prints them if the placement is new."""
        placement = self._placement
        rows = summary_rows(placement, plan, samples, keys)
        self.spare_bytes = self._bytes_for_copies(plan)
        state = [spans_of(placement), placement.weights.keeps_trained, plan.streamed.count(True)]
        if state != self._described:
            self._described = state
            self._report.say_table(rows)
        if not self._has_warned and (error := placement.planner.shortage(plan)):
            self._has_warned = True
            warn(f"millrace: {error.message}")
        return rows

    def _bytes_for_copies(self, plan: SitePlan) -> int:
        """Returns the bytes of all trained weights if each site has room to copy its own, and else 0."""
        trained, memory = (
            self._placement.weights.trained_bytes(),
            self._placement.planner.cluster.memory_bytes,
        )
        has_room = all(needed + trained[site] <= memory(site) for site, needed in plan.needed_bytes.items())
        return trained.total() if has_room else 0


def _layers_of(graphs: CallGraphs, weights: Mapping[str, Tensor]) -> tuple[list[str], list[list[Tensor]]]:
    """Returns the names of the layers, and the weights that each reads."""
    names = [layer["name"] for layer in graphs.manifest["layers"]]
    return names, [[weights[name] for name in sorted(read)] for read in tensors_of_layers(graphs.manifest)]
