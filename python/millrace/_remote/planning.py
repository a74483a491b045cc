"""Asks the native planner how to divide layers among devices, and reads its answer."""

import json
import statistics
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from .. import _native
from .._errors import Error
from .._formats.documents import PlanFile
from .._native import StageChanges
from .._script.memory import OptimizerNeeds
from .._wording import byte_count
from .cluster import Cluster, ClusterDevice, Group
from .cluster_model import ClusterModel
from .structure import LayerCosts

_UNCOUNTED = ("temporary_bytes", "process_bytes")  # a plan makes room for them, but they cause no error
# What the script's Python takes on the reference core (see ``cluster_model``), until steps are measured.
_CALL_S, _CALL_S_PER_TENSOR, _CALL_S_PER_WORKER = 1e-3, 2e-5, 5e-4
_STEP_S_PER_HANDLE, _FUSED_STEP_S_PER_HANDLE = 8e-4, 2e-4


_OWN_SEARCH = {"plan": ("auto", "placement"), "schedule": ("1f1b", "gpipe")}
_LAYOUT_KEYS = ("workers", "stages", "replicas", "chunks")


def names_layout(keys: Mapping[str, object]) -> bool:
    """Whether these keys of ``parallel`` constrain the stages."""
    return dict(keys) != without_layout(keys)


def without_layout(keys: Mapping[str, object]) -> dict[str, object]:
    """Returns the keys that leave the stages to the placement's own search."""
    free = {key: value for key, value in keys.items() if key not in _LAYOUT_KEYS}
    return free | {key: own[0] for key, own in _OWN_SEARCH.items() if keys.get(key, own[0]) not in own}


@dataclass
class DevicePlan:
    """``groups``, ``owners`` and ``streamed`` are by layer. The dicts have each device that is not lost.

    ``script_s`` is the script's own part of ``step_s``, and ``busy_s`` a device's computing in one call.
    ``needed_bytes`` are those of all tensors at a device, without the optimizer's temporaries. Under an
    adaptive codec, ``link_ratios`` has the compression of the link that leads to each layer. ``move_s`` is
    the time of bringing the weights there from a present plan, and ``alone_s`` the step of the fastest device
    alone, once a summary has needed it.
    """

    fields: PlanFile
    groups: list[Group]
    owners: list[ClusterDevice]  # of the trained weights
    streamed: list[bool]
    step_s: float
    script_s: float
    busy_s: dict[ClusterDevice, float]
    needed_bytes: dict[ClusterDevice, float]
    temporary_bytes: dict[ClusterDevice, int]
    sent_bytes: dict[ClusterDevice, float]
    link_ratios: list[int]
    slice_shares: dict[ClusterDevice, int]
    move_s: float = 0
    alone_s: float | None = None

    @property
    def used_devices(self) -> set[ClusterDevice]:
        return {device for group in self.groups for device in group}

    @property
    def keeps_trained(self) -> bool:
        """Whether the script's process owns the trained weights, although workers run layers."""
        has_all = not self.slice_shares and not any(device.link for device in self.owners)
        return has_all and any(device.link for device in self.used_devices)


def stages_of(plan: PlanFile) -> PlanFile:
    """Returns a plan's stages and owners, for planning the rest again."""
    fields = plan.copy()
    fields.pop("microbatch_sizes", None)
    fields.pop("bucket_bytes", None)
    return fields


class DevicePlanner:
    """``config`` has the runners' tables, and ``codec`` is the user's ``boundary_codec``.

    ``trained_weights`` is the user's key. With ``delays``, gradients are applied one step late. Measured
    steps add ``extra_call_s`` to the script's time.
    """

    may_slice = True  # see Plan::sliced_bytes

    def __init__(
        self,
        cluster: Cluster,
        cluster_model: ClusterModel,
        config: str,
        codec: str,
        trained_weights: str = "auto",
        delays: bool = False,
    ) -> None:
        self.cluster_model, self.optimizer, self.extra_call_s = cluster_model, OptimizerNeeds(), 0.0
        self.trained_weights, self.delays = trained_weights, delays
        self._cluster, self._config, self._codec = cluster, config, codec

    def stages(
        self, names: list[str], groups: Sequence[Group], streamed: Sequence[bool] = (), schedule: str = "1f1b"
    ) -> PlanFile:
        """Returns the plan in which the layers have these devices. Its ranks number the live devices."""
        rank_of = {device: rank for rank, device in enumerate(self._cluster.live_devices)}
        ranks = [[rank_of[device] for device in group] for group in groups]
        plan: PlanFile = json.loads(
            _native.placed_stages(names, ranks, len(rank_of), list(streamed), schedule)
        )
        return plan

    def groups_of(self, stages: PlanFile) -> list[Group]:
        """Returns each layer's devices."""
        live = self._cluster.live_devices
        return [
            tuple(live[rank] for rank in stage["ranks"])
            for stage in stages["stages"]
            for _ in stage["layers"]
        ]

    def plan(
        self,
        costs: LayerCosts,
        taken: Mapping[ClusterDevice, float],
        keys: Mapping[str, object],
        *,
        stages: PlanFile | None = None,
        changes: StageChanges = StageChanges.NEVER,
        can_stream: Collection[ClusterDevice] = (),
        keeps_layers: bool = True,
        present: tuple[DevicePlan, int] | None = None,
    ) -> DevicePlan:
        """Plans with the ``keys`` of ``parallel``, beside the memory that others have ``taken``.

        The ``stages`` stay, as far as ``changes`` says. Either they name the streamed layers, or the devices
        that ``can_stream`` do so if they must. Unless it ``keeps_layers``, they then stream all their layers.
        The time of moving from a ``present`` plan counts against a candidate, spread over so many steps.
        """
        request = self._request(costs, taken, keys, stages, can_stream) | {
            "keeps_layers_resident": keeps_layers
        }
        if present is not None:
            request |= {"present": stages_of(present[0].fields), "horizon_steps": present[1]}
        return self._read(_native.plan_placed_calls(json.dumps(request), costs.ties, changes), costs, taken)

    def predict(
        self, costs: LayerCosts, taken: Mapping[ClusterDevice, float], fields: PlanFile
    ) -> DevicePlan:
        """Returns the prediction for a whole plan."""
        request = self._request(costs, taken, {}, fields)
        return self._read(_native.predict_placed_calls(json.dumps(request), costs.ties), costs, taken)

    def one_device_s(
        self, costs: LayerCosts, taken: Mapping[ClusterDevice, float], keys: Mapping[str, object]
    ) -> float | None:
        """Returns the step of the fastest device alone, or None if the model fits none."""
        return _native.predict_one_device(json.dumps(self._request(costs, taken, keys, None)), costs.ties)

    def sums_calls(self, costs: LayerCosts) -> bool:
        """Whether the workers sum the gradients of a step's calls."""
        accumulates = self.optimizer.calls > 1 and bool(self._cluster.links)
        return costs.can_sum_calls and (accumulates or self.delays)

    def _request(
        self,
        costs: LayerCosts,
        taken: Mapping[ClusterDevice, float],
        keys: Mapping[str, Any],
        stages: PlanFile | None,
        can_stream: Collection[ClusterDevice] = (),
    ) -> dict[str, object]:
        live, config = self._cluster.live_devices, json.loads(self._config)
        config["parallel"] |= {"plan": "placement", **keys, "workers": len(live)}
        is_searched = keys.get("plan") == "auto"
        automatic = "workers" if costs.hides_training else "faster" if is_searched else "few"
        most_devices = min(len(live), keys.get("workers", len(live)))
        request = {
            "profile": costs.profile,
            "batch": costs.batch,
            "cluster": self.cluster_model.document(costs.dtype),
            "config": json.dumps(config),
            "boundary_codec": self._codec,
            "optimizer_buffers": self.optimizer.buffers,
            "devices": [self._device(device, taken.get(device, 0), device in can_stream) for device in live],
            "script": self._script_costs(costs),
            "placement": {
                "first_layers": costs.first_layers,
                "last_layers": costs.last_layers,
                "orders_by_links": self.cluster_model.has_all_links,
                "trained_weights": automatic if self.trained_weights == "auto" else self.trained_weights,
                "may_split_backward": is_searched,
                "least_devices": most_devices if "workers" in keys else 1,
                "most_devices": most_devices,
                "most_replicas": costs.most_replicas,
                "needs_equal_replicas": costs.mixes_samples,
            },
            "is_memory_measured": self.cluster_model.is_memory_measured,
            "keeps_layers_resident": True,
        }
        return request if stages is None else request | {"stages": stages}

    def _script_costs(self, costs: LayerCosts) -> dict[str, object]:
        slowness, optimizer = self.cluster_model.slowness(self._cluster.script_device), self.optimizer
        trained = [count for layer in costs.weights if (count := sum(each.requires_grad for each in layer))]
        per_handle = (
            _FUSED_STEP_S_PER_HANDLE
            if optimizer.fused or optimizer.is_fused_on_workers
            else _STEP_S_PER_HANDLE
        )
        call_s = slowness * (_CALL_S + _CALL_S_PER_TENSOR * sum(map(len, costs.weights)))
        is_on_cpus = all(device.torch_device.type == "cpu" for device in self._cluster.devices)
        # See millrace/runtime/call/accumulator.h.
        can_overlap = bool(self._cluster.links) and all(
            device.index == 0 for device in self._cluster.live_devices
        )
        return {
            "call_s": max(0.0, call_s + self.extra_call_s),
            "call_s_per_worker": slowness * _CALL_S_PER_WORKER,
            "step_s_per_handle_layer": slowness * per_handle * statistics.fmean(trained or [0]),
            "update_factor": optimizer.update_factor,
            "calls": optimizer.calls,
            "sums_calls": self.sums_calls(costs),
            "may_overlap_calls": self.sums_calls(costs) and can_overlap and not costs.mixes_samples,
            "delays": self.delays,
            "has_wide_weights": all(
                each.element_size() >= 4 for each in costs.all_weights() if each.requires_grad
            ),
            "allows_slices": self.may_slice
            and is_on_cpus
            and self.trained_weights != "script"
            and not self.delays,
            "inputs": costs.inputs,
            "output_bytes": costs.output_bytes,
            "machines": [
                {"ranks": list(map(self._cluster.live_devices.index, devices)), "share": share}
                for devices, share in self._cluster.shared_machines()
            ],
        }

    def _read(self, answer: str, costs: LayerCosts, taken: Mapping[ClusterDevice, float]) -> DevicePlan:
        found, live = json.loads(answer), self._cluster.live_devices
        fields: PlanFile = found["plan"]
        memory = dict(zip(live, fields["memory"], strict=True))
        return DevicePlan(
            fields,
            groups=self.groups_of(fields),
            owners=[live[rank] for rank in fields["weight_owners"]],
            streamed=[name in fields.get("streamed_layers", ()) for name in costs.names],
            step_s=found["step_s"],
            script_s=found["script_s"],
            busy_s=dict(zip(live, found["busy_s"], strict=True)),
            needed_bytes={
                device: taken.get(device, 0)
                + sum(size for part, size in parts.items() if part not in _UNCOUNTED)
                for device, parts in memory.items()
            },
            temporary_bytes={device: parts.get("temporary_bytes", 0) for device, parts in memory.items()},
            sent_bytes=dict(zip(live, found["sent_bytes"], strict=True)),
            link_ratios=found["link_ratios"],
            slice_shares=dict(zip(live, fields.get("slice_shares", ()), strict=False)),
            move_s=found["move_s"],
        )

    def _device(self, device: ClusterDevice, taken: float, can_stream: bool) -> dict[str, object]:
        is_gpu = device.torch_device.type != "cpu"
        of_largest, of_all = self.optimizer.temporaries(on_gpu=is_gpu and device.link is None)
        return self.cluster_model.message_costs(device) | {
            "process": device.link.member if device.link else 0,
            "taken_bytes": taken,
            "is_gpu": is_gpu,
            "can_stream": can_stream,
            "anonymous_bytes": device.process.anonymous_bytes,
            "library_bytes": device.process.library_bytes,
            "largest_weight_copies": of_largest,
            "weight_copies": of_all,
        }

    def largest_share(self, plan: DevicePlan) -> float:
        """Returns how full the fullest device is."""
        return max(
            needed / self.cluster_model.memory_bytes(device) for device, needed in plan.needed_bytes.items()
        )

    def shortage(self, plan: DevicePlan, what: str = "training") -> Error | None:
        """Returns the error that says which device lacks the most memory, if any does."""
        needed, memory = plan.needed_bytes, self.cluster_model.memory_bytes
        device = max(needed, key=lambda device: needed[device] - memory(device))
        if needed[device] <= memory(device):
            return None
        together = ""
        if len(needed) > 1:
            available = sum(map(memory, needed))
            together = f" (all together: {byte_count(sum(needed.values()))} of {byte_count(available)})"
        return Error(
            f"{device.name} would need {byte_count(needed[device])} for {what}, and has "
            f"{byte_count(memory(device))} free{together}; add a host, train fewer weights or use a smaller "
            'batch, or set parallel["memory_bytes"] if there is more',
            code="out-of-memory",
        )
