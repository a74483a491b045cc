"""Describes a fleet to the planner: by its measurements, or by what the keys put in their place."""

import itertools
import json
import statistics
from collections.abc import Callable, Mapping
from typing import Any

import torch

from .. import _native
from .._errors import invalid
from .fleet import Fleet, Link, Site

# The share of a GPU's free memory that tensors can fill. The rest is the GPU's own overhead, which cannot be
# measured beforehand: gaps in PyTorch's allocator, and the workspaces of its libraries.
_GPU_SHARE = 0.9
# The speed of the core on which the times of Python and of messages were measured.
_REFERENCE_FLOPS_PER_S = 6e10
_MESSAGE_S, _BYTE_S = 1e-4, 1.5e-9  # of a process's core, to send or to receive
_SLOWED = 1.5  # the factor from which a correction is told to the user
_FREE_LINK = {"bandwidth_bytes_per_s": 1e15, "latency_s": 0.0}
_ASSUMED_LINK = {"bandwidth_bytes_per_s": 1e10, "latency_s": 1e-5}  # where no link is measured


class FleetCluster:
    """``has_all_links`` is whether a cluster file describes the link between any two sites.

    Measured steps correct it: ``speed_factors`` multiply the sites' speeds, and ``link_factors`` the
    bandwidths of their hosts' links. If it ``has_free_links``, messages take no time.
    """

    def __init__(self, fleet: Fleet, parallel: Mapping[str, Any]) -> None:
        self._fleet = fleet
        self._speeds: dict[Site, float] = {}
        self._memory: dict[Site, float] = {}
        self._links: dict[frozenset[Site], Link] = {}
        self.has_all_links = False
        self.speed_factors: dict[Site, float] = dict.fromkeys(fleet.sites, 1.0)
        self.link_factors: dict[Site, float] = dict.fromkeys(fleet.sites, 1.0)
        self._extra_latency_s, self.has_free_links = 0.0, False
        if parallel.get("cluster", "auto") != "auto":
            self._read(parallel["cluster"])
        self._memory_bytes = float(parallel.get("memory_bytes", 0))  # for every site
        if self._memory_bytes:
            self._memory = dict.fromkeys(fleet.sites, self._memory_bytes)

    def add_new_sites(self) -> None:
        """Describes the sites that have joined. One whose host has returned gets what was known of it."""
        fleet = self._fleet
        for site in (site for site in fleet.sites if site not in self.speed_factors):
            earlier = (
                each for each in reversed(self.speed_factors) if each.is_lost and each.index == site.index
            )
            former = next(
                (each for each in earlier if fleet.names[each.member] == fleet.names[site.member]), site
            )
            self.speed_factors[site] = statistics.median(self.speed_factors.values())
            self.link_factors[site] = 1.0
            for values in (self._speeds, self._memory):
                values.update({site: values[former]} if former in values else {})
            self._links |= {
                ends - {former} | {site}: link for ends, link in self._links.items() if former in ends
            }
            if self._memory_bytes:
                self._memory[site] = self._memory_bytes

    def _read(self, path: str) -> None:
        """Reads a cluster file. If it describes another number of devices, every link is its slowest."""
        sites = self._fleet.sites
        document, links = _native.read_cluster(path, len(sites))
        cluster = json.loads(document)
        speeds = _by_site(cluster["device"]["relative_speed"], sites)
        self._speeds = {site: speed / speeds[sites[0]] for site, speed in speeds.items()}
        self._memory = _by_site(cluster["device"]["memory_bytes"], sites)
        slowest = _slowest([*cluster["level"], *cluster.get("link", [])])
        self._links = dict.fromkeys(map(frozenset, itertools.combinations(sites, 2)), slowest)
        for one, other, *values in links:
            self._links[frozenset((sites[one], sites[other]))] = dict(zip(slowest, values, strict=True))
        self.has_all_links = bool(links)

    @property
    def is_memory_measured(self) -> bool:
        return not self._memory

    def memory_bytes(self, site: Site) -> float:
        """Returns the memory that tensors may take there."""
        return self._memory.get(site) or site.memory_bytes * (1 if site.device.type == "cpu" else _GPU_SHARE)

    def _first_link(self, one: Site, other: Site) -> Link:
        """Returns the link as it was given, or measured at the start."""
        given = self._links.get(frozenset((one, other)))
        return given or self._fleet.link_between(one, other) or _link_between_gpus(one, other)

    def link(self, one: Site, other: Site) -> Link:
        if self.has_free_links:
            return _FREE_LINK
        link, factor = self._first_link(one, other), min(self.link_factors[one], self.link_factors[other])
        if one.member == other.member:
            return link
        return {
            "bandwidth_bytes_per_s": factor * link["bandwidth_bytes_per_s"],
            "latency_s": link["latency_s"] + self._extra_latency_s,
        }

    def correct_links(self, trace: str) -> list[str]:
        """Follows the transfers of a trace. Returns a sentence about the links that have slowed, if any."""
        live = self._fleet.live_sites
        cluster, before = (
            json.dumps(self._network(self._first_link)),
            [self.link_factors[each] for each in live],
        )
        factors, self._extra_latency_s = _native.link_corrections(
            cluster, before, self._extra_latency_s, trace
        )
        of_hosts = {
            site.member: factor for site, factor in zip(live, factors, strict=True) if site.index == 0
        }
        self.link_factors |= {site: of_hosts[site.member] for site in live}
        changes = {
            site: of_hosts[site.member] / old
            for site, old in zip(live, before, strict=True)
            if site.index == 0
        }
        slowed = {site: change for site, change in changes.items() if _SLOWED * change < 1}
        if len(slowed) == len(changes):
            return [f"the links have slowed to {max(slowed.values()):.0%} of their bandwidth"]
        return [
            f"{site.name}'s link has slowed to {change:.0%} of its bandwidth"
            for site, change in slowed.items()
        ]

    def correct_speeds(self, predicted_s: list[float], measured_s: list[list[float]]) -> list[str]:
        """Follows each live site's computing in some steps. Returns a sentence for each that has slowed."""
        before = {site: self.speed_factors[site] for site in self._fleet.live_sites}
        factors = _native.speed_corrections(list(before.values()), predicted_s, measured_s)
        self.speed_factors |= zip(before, factors, strict=True)
        changes = {site: self.speed_factors[site] / old for site, old in before.items()}
        usual = statistics.median_high(changes.values())
        slowed = {site: change / usual for site, change in changes.items() if _SLOWED * change < usual}
        return [f"{site.name} has slowed to {change:.0%} of its speed" for site, change in slowed.items()]

    def slowness(self, site: Site) -> float:
        """Returns how much longer one of the site's cores takes than the reference core."""
        if site.device.type != "cpu":
            return 1
        return max(1.0, _REFERENCE_FLOPS_PER_S * site.threads / site.flops_per_s)

    def message_costs(self, site: Site) -> dict[str, float]:
        factor = 0 if self.has_free_links else self.slowness(site)
        return {"message_s": factor * _MESSAGE_S, "byte_s": factor * _BYTE_S}

    def _network(self, link_between: Callable[[Site, Site], Link]) -> dict[str, object]:
        """Returns the tables of a cluster file for the links between the live sites."""
        pairs = itertools.combinations(enumerate(self._fleet.live_sites), 2)
        links = {(first, second): link_between(one, other) for (first, one), (second, other) in pairs}
        usual = dict(statistics.mode(tuple(link.items()) for link in links.values() or [_ASSUMED_LINK]))
        return {
            "level": [{"size": len(self._fleet.live_sites)} | usual],
            "link": [
                {"from": one, "to": other} | link for (one, other), link in links.items() if link != usual
            ],
        }

    def document(self, dtype: torch.dtype) -> dict[str, object]:
        """Returns the contents of a cluster file for the live sites, whose products are in this dtype."""
        live, home = self._fleet.live_sites, self._fleet.home
        speeds = [
            self.speed_factors[site] * (self._speeds.get(site) or site.speed_in(dtype) / home.speed_in(dtype))
            for site in live
        ]
        device = {"memory_bytes": [self.memory_bytes(site) for site in live], "relative_speed": speeds}
        return self._network(self.link) | {"device": device}


def _link_between_gpus(*ends: Site) -> Link:
    earlier, later = sorted(ends, key=lambda site: site.index)
    return later.gpu_links[earlier.index] if later.gpu_links else _ASSUMED_LINK


def _slowest(links: list[Link]) -> Link:
    link = min(links, key=lambda each: each["bandwidth_bytes_per_s"])
    return {key: link[key] for key in _ASSUMED_LINK}


def _by_site(values: float | list[float], sites: list[Site]) -> dict[Site, float]:
    listed = values if isinstance(values, list) else [values]
    if len(listed) not in (1, len(sites)):
        text = f"expected one value for all devices, or one for each of {len(sites)}"
        raise invalid(text, "parallel.cluster")
    return dict(zip(sites, itertools.cycle(listed)))
