"""Describes a cluster to the planner: by its measurements, or by what the keys put in their place."""

import itertools
import json
import statistics
from collections.abc import Callable, Mapping
from typing import Any

import torch

from .. import _native
from .._errors import invalid
from .cluster import Cluster, ClusterDevice, Link

# The share of a GPU's free memory that tensors can fill. The rest is the GPU's own overhead, which cannot be
# measured beforehand: gaps in PyTorch's allocator, and the workspaces of its libraries.
_GPU_SHARE = 0.9
# The speed of the core on which the times of Python and of messages were measured.
_REFERENCE_FLOPS_PER_S = 6e10
_MESSAGE_S, _BYTE_S = 1e-4, 1.5e-9  # of a process's core, to send or to receive
_SLOWED = 1.5  # the factor from which a correction is told to the user
_FREE_LINK = {"bandwidth_bytes_per_s": 1e15, "latency_s": 0.0}
_ASSUMED_LINK = {"bandwidth_bytes_per_s": 1e10, "latency_s": 1e-5}  # where no link is measured


class ClusterModel:
    """``has_all_links`` is whether a cluster file describes the link between any two devices.

    Measured steps correct it: ``speed_factors`` multiply the devices' speeds, and ``link_factors`` the
    bandwidths of their hosts' links. If it ``has_free_links``, messages take no time.
    """

    def __init__(self, cluster: Cluster, parallel: Mapping[str, Any]) -> None:
        self._cluster = cluster
        self._speeds: dict[ClusterDevice, float] = {}
        self._memory: dict[ClusterDevice, float] = {}
        self._links: dict[frozenset[ClusterDevice], Link] = {}
        self.has_all_links = False
        self.speed_factors: dict[ClusterDevice, float] = dict.fromkeys(cluster.devices, 1.0)
        self.link_factors: dict[ClusterDevice, float] = dict.fromkeys(cluster.devices, 1.0)
        self._extra_latency_s, self.has_free_links = 0.0, False
        if parallel.get("cluster", "auto") != "auto":
            self._read(parallel["cluster"])
        self._memory_bytes = float(parallel.get("memory_bytes", 0))  # for every device
        if self._memory_bytes:
            self._memory = dict.fromkeys(cluster.devices, self._memory_bytes)

    def add_new_devices(self) -> None:
        """Describes the devices that have joined. One whose host has returned gets what was known of it."""
        cluster = self._cluster
        for device in (device for device in cluster.devices if device not in self.speed_factors):
            earlier = (
                each for each in reversed(self.speed_factors) if each.is_lost and each.index == device.index
            )
            former = next(
                (each for each in earlier if cluster.names[each.member] == cluster.names[device.member]),
                device,
            )
            self.speed_factors[device] = statistics.median(self.speed_factors.values())
            self.link_factors[device] = 1.0
            for values in (self._speeds, self._memory):
                values.update({device: values[former]} if former in values else {})
            self._links |= {
                ends - {former} | {device}: link for ends, link in self._links.items() if former in ends
            }
            if self._memory_bytes:
                self._memory[device] = self._memory_bytes

    def _read(self, path: str) -> None:
        """Reads a cluster file. If it describes another number of devices, every link is its slowest."""
        devices = self._cluster.devices
        document, links = _native.read_cluster(path, len(devices))
        cluster = json.loads(document)
        speeds = _by_device(cluster["device"]["relative_speed"], devices)
        self._speeds = {device: speed / speeds[devices[0]] for device, speed in speeds.items()}
        self._memory = _by_device(cluster["device"]["memory_bytes"], devices)
        slowest = _slowest([*cluster["level"], *cluster.get("link", [])])
        self._links = dict.fromkeys(map(frozenset, itertools.combinations(devices, 2)), slowest)
        for one, other, *values in links:
            self._links[frozenset((devices[one], devices[other]))] = dict(zip(slowest, values, strict=True))
        self.has_all_links = bool(links)

    @property
    def is_memory_measured(self) -> bool:
        return not self._memory

    def memory_bytes(self, device: ClusterDevice) -> float:
        """Returns the memory that tensors may take there."""
        return self._memory.get(device) or device.memory_bytes * (
            1 if device.torch_device.type == "cpu" else _GPU_SHARE
        )

    def _first_link(self, one: ClusterDevice, other: ClusterDevice) -> Link:
        """Returns the link as it was given, or measured at the start."""
        given = self._links.get(frozenset((one, other)))
        return given or self._cluster.link_between(one, other) or _link_between_gpus(one, other)

    def link(self, one: ClusterDevice, other: ClusterDevice) -> Link:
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
        live = self._cluster.live_devices
        cluster, before = (
            json.dumps(self._network(self._first_link)),
            [self.link_factors[each] for each in live],
        )
        factors, self._extra_latency_s = _native.link_corrections(
            cluster, before, self._extra_latency_s, trace
        )
        of_hosts = {
            device.member: factor for device, factor in zip(live, factors, strict=True) if device.index == 0
        }
        self.link_factors |= {device: of_hosts[device.member] for device in live}
        changes = {
            device: of_hosts[device.member] / old
            for device, old in zip(live, before, strict=True)
            if device.index == 0
        }
        slowed = {device: change for device, change in changes.items() if _SLOWED * change < 1}
        if len(slowed) == len(changes):
            return [f"the links have slowed to {max(slowed.values()):.0%} of their bandwidth"]
        return [
            f"{device.name}'s link has slowed to {change:.0%} of its bandwidth"
            for device, change in slowed.items()
        ]

    def correct_speeds(self, predicted_s: list[float], measured_s: list[list[float]]) -> list[str]:
        """Follows each live device's computing in some steps. Returns a sentence for each that has slowed."""
        before = {device: self.speed_factors[device] for device in self._cluster.live_devices}
        factors = _native.speed_corrections(list(before.values()), predicted_s, measured_s)
        self.speed_factors |= zip(before, factors, strict=True)
        changes = {device: self.speed_factors[device] / old for device, old in before.items()}
        usual = statistics.median_high(changes.values())
        slowed = {device: change / usual for device, change in changes.items() if _SLOWED * change < usual}
        return [f"{device.name} has slowed to {change:.0%} of its speed" for device, change in slowed.items()]

    def slowness(self, device: ClusterDevice) -> float:
        """Returns how much longer one of the device's cores takes than the reference core."""
        if device.torch_device.type != "cpu":
            return 1
        return max(1.0, _REFERENCE_FLOPS_PER_S * device.threads / device.flops_per_s)

    def message_costs(self, device: ClusterDevice) -> dict[str, float]:
        factor = 0 if self.has_free_links else self.slowness(device)
        return {"message_s": factor * _MESSAGE_S, "byte_s": factor * _BYTE_S}

    def _network(self, link_between: Callable[[ClusterDevice, ClusterDevice], Link]) -> dict[str, object]:
        """Returns the tables of a cluster file for the links between the live devices."""
        pairs = itertools.combinations(enumerate(self._cluster.live_devices), 2)
        links = {(first, second): link_between(one, other) for (first, one), (second, other) in pairs}
        usual = dict(statistics.mode(tuple(link.items()) for link in links.values() or [_ASSUMED_LINK]))
        return {
            "level": [{"size": len(self._cluster.live_devices)} | usual],
            "link": [
                {"from": one, "to": other} | link for (one, other), link in links.items() if link != usual
            ],
        }

    def document(self, dtype: torch.dtype) -> dict[str, object]:
        """Returns the contents of a cluster file for the live devices, whose products are in this dtype."""
        live, script_device = self._cluster.live_devices, self._cluster.script_device
        speeds = [
            self.speed_factors[device]
            * (self._speeds.get(device) or device.speed_in(dtype) / script_device.speed_in(dtype))
            for device in live
        ]
        tables = {"memory_bytes": [self.memory_bytes(device) for device in live], "relative_speed": speeds}
        return self._network(self.link) | {"device": tables}


def _link_between_gpus(*ends: ClusterDevice) -> Link:
    earlier, later = sorted(ends, key=lambda device: device.index)
    return later.gpu_links[earlier.index] if later.gpu_links else _ASSUMED_LINK


def _slowest(links: list[Link]) -> Link:
    link = min(links, key=lambda each: each["bandwidth_bytes_per_s"])
    return {key: link[key] for key in _ASSUMED_LINK}


def _by_device(values: float | list[float], devices: list[ClusterDevice]) -> dict[ClusterDevice, float]:
    listed = values if isinstance(values, list) else [values]
    if len(listed) not in (1, len(devices)):
        text = f"expected one value for all devices, or one for each of {len(devices)}"
        raise invalid(text, "parallel.cluster")
    return dict(zip(devices, itertools.cycle(listed)))
