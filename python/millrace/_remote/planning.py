"""Asks the native planner how to divide layers among sites, and reads its answer."""

import json
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass

from .. import _native
from .._errors import Error
from .._formats import PlanFile
from .._native import StageChanges
from .._script_memory import OptimizerNeeds
from .._wording import byte_count
from .cluster import FleetCluster
from .fleet import Fleet, Site
from .structure import LayerCosts

_UNCOUNTED = ("temporary_bytes", "process_bytes")  # a plan makes room for them, but they cause no error


@dataclass
class SitePlan:
    """``sites`` and ``streamed`` are by layer. The dicts have an entry for each site that is not lost.

    ``needed_bytes`` are those of all tensors at a site, without the optimizer's temporaries. Under an
    adaptive codec, ``link_ratios`` has the compression of the link that leads to each layer.
    """

    fields: PlanFile
    sites: list[Site]
    streamed: list[bool]
    step_s: float
    needed_bytes: dict[Site, float]
    temporary_bytes: dict[Site, int]
    sent_bytes: dict[Site, float]
    link_ratios: list[int]


class SitePlanner:
    """``config`` has the runners' tables, and ``codec`` is the user's ``boundary_codec``."""

    def __init__(self, fleet: Fleet, cluster: FleetCluster, config: str, codec: str) -> None:
        self.cluster, self.optimizer = cluster, OptimizerNeeds()
        self._fleet, self._config, self._codec = fleet, config, codec

    def stages(
        self, names: list[str], sites: Sequence[Site], streamed: Sequence[bool], schedule: str
    ) -> PlanFile:
        """Returns the plan in which the layers have these sites. Its ranks number the live sites."""
        live = self._fleet.live_sites
        ranks = list(map(live.index, sites))
        plan: PlanFile = json.loads(_native.placed_stages(names, ranks, len(live), list(streamed), schedule))
        return plan

    def plan(
        self,
        costs: LayerCosts,
        taken: Mapping[Site, float],
        keys: Mapping[str, object],
        *,
        sites: Sequence[Site] | None = None,
        streamed: Sequence[bool] = (),
        changes: StageChanges = StageChanges.NEVER,
        can_stream: Collection[Site] = (),
        keeps_layers: bool = True,
    ) -> SitePlan:
        """Plans with the ``keys`` of ``parallel``, beside the memory that others have ``taken``.

        The layers stay at their ``sites``, as far as ``changes`` says. Either the ``streamed`` layers are
        given, or the sites that ``can_stream`` do so if they must. Unless it ``keeps_layers``, they then
        stream all their layers.
        """
        live, config = self._fleet.live_sites, json.loads(self._config)
        config["parallel"] |= {"plan": "placement", "workers": len(live), **keys}
        request = {
            "profile": costs.profile,
            "batch": costs.batch,
            "cluster": self.cluster.document(costs.dtype),
            "config": json.dumps(config),
            "boundary_codec": self._codec,
            "optimizer_buffers": self.optimizer.buffers,
            "devices": [self._device(site, taken.get(site, 0), site in can_stream) for site in live],
            "first_layers": costs.first_layers,
            "last_layers": costs.last_layers,
            "orders_by_links": self.cluster.has_all_links,
            "is_memory_measured": self.cluster.is_memory_measured,
            "keeps_layers_resident": keeps_layers,
        }
        if sites is not None:
            request["stages"] = self.stages(costs.names, sites, streamed, "1f1b")
        document, step_s, sent, ratios = _native.plan_placed_calls(json.dumps(request), costs.ties, changes)
        fields: PlanFile = json.loads(document)
        memory = dict(zip(live, fields["memory"], strict=True))
        return SitePlan(
            fields,
            sites=[live[stage["ranks"][0]] for stage in fields["stages"] for _ in stage["layers"]],
            streamed=[name in fields.get("streamed_layers", ()) for name in costs.names],
            step_s=step_s,
            needed_bytes={
                site: taken.get(site, 0) + sum(size for part, size in parts.items() if part not in _UNCOUNTED)
                for site, parts in memory.items()
            },
            temporary_bytes={site: parts.get("temporary_bytes", 0) for site, parts in memory.items()},
            sent_bytes=dict(zip(live, sent, strict=True)),
            link_ratios=ratios,
        )

    def _device(self, site: Site, taken: float, can_stream: bool) -> dict[str, object]:
        is_gpu = site.device.type != "cpu"
        of_largest, of_all = self.optimizer.temporaries(on_gpu=is_gpu and site.link is None)
        return {
            "taken_bytes": taken,
            "is_gpu": is_gpu,
            "can_stream": can_stream,
            "anonymous_bytes": site.process.anonymous_bytes,
            "library_bytes": site.process.library_bytes,
            "largest_weight_copies": of_largest,
            "weight_copies": of_all,
        }

    def largest_share(self, plan: SitePlan) -> float:
        """Returns how full the fullest site is."""
        return max(needed / self.cluster.memory_bytes(site) for site, needed in plan.needed_bytes.items())

    def shortage(self, plan: SitePlan, what: str = "training") -> Error | None:
        """Returns the error that says which site lacks the most memory, if any does."""
        needed, memory = plan.needed_bytes, self.cluster.memory_bytes
        site = max(needed, key=lambda site: needed[site] - memory(site))
        if needed[site] <= memory(site):
            return None
        together = ""
        if len(needed) > 1:
            available = sum(map(memory, needed))
            together = f" (all together: {byte_count(sum(needed.values()))} of {byte_count(available)})"
        return Error(
            f"{site.name} would need {byte_count(needed[site])} for {what}, and has "
            f"{byte_count(memory(site))} free{together}; add a host, train fewer weights or use a smaller "
            'batch, or set parallel["memory_bytes"] if there is more',
            code="out-of-memory",
        )
