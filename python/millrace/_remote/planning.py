"""Asks the native planner how to divide layers among sites, and describes its answer."""

import itertools
import json
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch

from .. import _native
from .._errors import Error, invalid
from .._formats import PlanFile
from .._wording import byte_count
from .fleet import Fleet, Site
from .structure import LayerCosts

USABLE_MEMORY = 0.9  # of what was free
_RATHER_FULL = 1 / 3  # of a site's memory
_LEAST_RELIEF, _MOST_RELIEFS = 0.03, 6  # of the fullest site's bytes, and how often
_PRICE_OF_RELIEF = 1.05  # of the fastest plan's time
_WITHIN_PROCESS = {"bandwidth_bytes_per_s": 1e10, "latency_s": 1e-5}  # assumed between a process's GPUs


@dataclass
class SitePlan:
    """``sites`` and ``streamed`` are by layer. The dicts have an entry for each site that is not lost.

    Under an adaptive codec, ``link_ratios`` has the compression of the link that leads to each layer.
    """

    fields: PlanFile
    sites: list[Site]
    step_s: float
    needed_bytes: dict[Site, float]
    sent_bytes: dict[Site, float]
    streamed: list[bool]
    link_ratios: list[int]


class SitePlanner:
    """Plans with the fleet's measurements, or with what the keys of ``parallel`` put in their place."""

    def __init__(self, fleet: Fleet, parallel: Mapping[str, Any], config: str) -> None:
        self._fleet, self._config = fleet, config
        self._given_speeds: dict[Site, float] = {}
        memory: list[float] | None = None
        self._codec = {key: parallel[key] for key in ("boundary_codec",) if key in parallel}
        self._given_links: dict[tuple[Site, Site], dict[str, float]] = {}
        self._order: list[Site] = []
        if parallel.get("cluster", "auto") != "auto":
            speeds, memory = _read_devices(parallel["cluster"], len(fleet.sites))
            self._given_speeds = dict(zip(fleet.sites, speeds, strict=True))
            self._given_links, self._order = _read_links(parallel["cluster"], fleet.sites)
        if "memory_bytes" in parallel:
            memory = [float(parallel["memory_bytes"])] * len(fleet.sites)
        self._given_memory, self.is_memory_given = memory, memory is not None

    @property
    def memory_bytes(self) -> dict[Site, float]:
        sites = self._fleet.sites
        memory = self._given_memory or [USABLE_MEMORY * site.memory_bytes for site in sites]
        return dict(zip(sites, memory, strict=True))

    def link(self, one: Site, other: Site) -> dict[str, float]:
        return self._given_links.get((one, other)) or self._fleet.link_between(one, other) or _WITHIN_PROCESS

    def _relative_speed(self, site: Site, dtype: torch.dtype) -> float:
        return self._given_speeds.get(site) or site.speed_in(dtype) / self._fleet.home.speed_in(dtype)

    @property
    def _chain(self) -> list[Site]:
        """The live sites, in the order in which a microbatch passes them."""
        live = self._fleet.live_sites
        return sorted(live, key=self._order.index) if self._order else live

    def plan(
        self,
        costs: LayerCosts,
        taken: Mapping[Site, float],
        given: Mapping[str, object],
        sites: Sequence[Site] | None = None,
        streamed: Sequence[bool] = (),
        resident_limits: Mapping[Site, float] | None = None,
    ) -> SitePlan:
        """Chooses the layers' sites unless they are given. ``taken`` is the memory that others use.

        Either the ``streamed`` layers are given, or the sites of ``resident_limits`` stream if they must.

        A plan does not count the optimizer's temporaries, or copies of weights. So while a site is rather
        full, layers leave it if that costs little time.
        """
        streaming: dict[str, object] = {"streamed": list(map(int, streamed))} if any(streamed) else {}
        if resident_limits:
            live = self._chain
            streaming["can_stream"] = [int(site in resident_limits) for site in live]
            streaming["prefers_last_layer"] = bool(self._fleet.gpus)
            streaming["resident_limits"] = [resident_limits.get(s, 0) - taken.get(s, 0) for s in live]
        fastest = plan = self._fastest(costs, taken, {**given, **streaming}, sites, 1.0)
        if any(
            flag and site.device.type != "cpu" for flag, site in zip(plan.streamed, plan.sites, strict=True)
        ):
            # Saved activations include views of the weights, which would keep their copies on the GPU.
            return self._fastest(costs, taken, {**given, **streaming, "recompute": "layer"}, sites, 1.0)
        for _ in range(0 if sites or any(plan.streamed) else _MOST_RELIEFS):
            if not _RATHER_FULL < (share := self.largest_share(plan)) <= 1:
                break
            limit = share * (1 - _LEAST_RELIEF)
            other = self._fastest(costs, taken, {**given, "recompute": plan.fields["recompute"]}, None, limit)
            if self.largest_share(other) > limit or other.step_s > _PRICE_OF_RELIEF * fastest.step_s:
                break
            plan = other
        return plan

    def largest_share(self, plan: SitePlan) -> float:
        return max(needed / self.memory_bytes[site] for site, needed in plan.needed_bytes.items())

    def _fastest(
        self,
        costs: LayerCosts,
        taken: Mapping[Site, float],
        given: Mapping[str, object],
        sites: Sequence[Site] | None,
        share: float,
    ) -> SitePlan:
        """Plans within this share of each site's memory, if it can."""
        live = self._chain
        links = [
            {"from": one, "to": other, **self.link(live[one], live[other])}
            for one, other in [*itertools.pairwise(range(len(live))), (len(live) - 1, 0)][
                : len(live) - (len(live) < 3)
            ]
        ]
        slowest = min([_WITHIN_PROCESS, *links], key=lambda link: link["bandwidth_bytes_per_s"])
        cluster = {
            "level": [{"size": len(live)} | {key: slowest[key] for key in _WITHIN_PROCESS}],
            "link": links,
            "device": {
                "memory_bytes": [
                    max(1.0, share * self.memory_bytes[site] - taken.get(site, 0)) for site in live
                ],
                "relative_speed": [self._relative_speed(site, costs.dtype) for site in live],
            },
        }
        request = {
            "profile": costs.profile,
            "cluster": cluster,
            "config": self._config,
            **self._codec,
            **given,
        }
        request |= {key: getattr(costs, key) for key in ("batch", "schedule", "first_layers", "last_layers")}
        request |= {"devices": list(map(live.index, sites))} if sites else {}
        plan, devices, step_s, memory, sent, streamed, ratios = _native.plan_placement(json.dumps(request))
        needed = {site: own + taken.get(site, 0) for site, own in zip(live, memory, strict=True)}
        chosen = [live[device] for device in devices]
        return SitePlan(
            json.loads(plan), chosen, step_s, needed, dict(zip(live, sent, strict=True)), streamed, ratios
        )

    def shortage(self, needed: Mapping[Site, float], what: str) -> Error | None:
        """Returns the error that says which site lacks the most memory, if any does."""
        site = max(needed, key=lambda site: needed[site] - self.memory_bytes[site])
        if needed[site] <= self.memory_bytes[site]:
            return None
        available = sum(self.memory_bytes[each] for each in needed)
        together = f" (all together: {byte_count(sum(needed.values()))} of {byte_count(available)})"
        return Error(
            f"{site.name} would need {byte_count(needed[site])} for {what}, and has "
            f"{byte_count(self.memory_bytes[site])} free{together * (len(needed) > 1)}; add a host, train "
            'fewer weights or use a smaller batch, or set parallel["memory_bytes"] if there is more',
            code="out-of-memory",
        )


def _read_devices(path: str, count: int) -> tuple[list[float], list[float]]:
    """Returns the speeds and the memory of a cluster file."""
    cluster = json.loads(_native.read_cluster(path))
    columns = (cluster["device"][key] for key in ("relative_speed", "memory_bytes"))
    speeds, memory = (each if isinstance(each, list) else [each] for each in columns)
    if {len(speeds), len(memory)} - {1, count}:
        raise invalid(f"expected one value for all devices, or one for each of {count}", "parallel.cluster")
    relative = [speed / speeds[0] for speed in speeds] * (count // len(speeds))
    return relative, memory * (count // len(memory))


def _read_links(
    path: str, sites: Sequence[Site]
) -> tuple[dict[tuple[Site, Site], dict[str, float]], list[Site]]:
    """Returns a cluster file's links, and an order of the sites that keeps those with fast links together.

    If the file describes another number of devices, every link is its slowest one, and there is no order.
    """
    cluster = json.loads(_native.read_cluster(path))
    if math.prod(level["size"] for level in cluster["level"]) != len(sites):
        link = min(
            [*cluster["level"], *cluster.get("link", [])], key=lambda each: each["bandwidth_bytes_per_s"]
        )
        pairs = itertools.product(sites, sites)
        return {pair: {key: link[key] for key in _WITHIN_PROCESS} for pair in pairs}, []
    by_number, groups = _native.read_links(path)
    links = {
        (sites[one], sites[other]): dict(zip(_WITHIN_PROCESS, link, strict=True))
        for (one, other), link in by_number.items()
    }
    return links, [sites[number] for group in groups for number in group]
