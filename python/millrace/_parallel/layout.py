"""Keeps the keys that apply to a module's calls, and the plans that the native library makes of them."""

import json
import math
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor

from .. import _native
from .._convert.calls.conversion import ONE_SAMPLE
from .._convert.calls.graphs import CallGraphs
from .._convert.ir.model_format import whole_sequences
from .._errors import Error, invalid
from .._formats.documents import PlanFile
from .._remote.cluster import ClusterDevice
from .._reports.plan import stage_replicas
from .._script.config import DELAYED_SCHEDULE, Table, normalizes_parts
from .._script.memory import OptimizerNeeds, process_memory
from .._system.openmp import end_own_team
from .._wording import byte_count, counted
from . import world
from .growth import CallGrowth

_STAGE_KEYS = ("stages", "replicas", "workers", "chunks", "schedule", "plan")
_REPLANNED_GROWTH = 4  # a call is planned again once its batch has grown by this factor


@dataclass(eq=False)
class CallPlan:
    """``fields`` are those of a plan file. ``note`` says why it is not the layout that was asked for.

    ``details`` are further rows of its description, and ``streamed`` names the tensors that it streams.
    Where memory is short, it holds only for inputs of at most ``most_elements``. ``memory`` describes the
    predicted peak of a plan for this host's cores. With ``sums_calls``, the workers keep each call's
    gradients until the script reads their sum. One that ``is_replaced`` has given way to a faster plan.
    With a ``growth``, it recomputes only the activations for which there is no spare memory.
    """

    fields: PlanFile
    samples: int
    note: str
    details: list[tuple[str, str]] = field(default_factory=list)
    streamed: set[str] = field(default_factory=set)
    most_elements: float = math.inf
    memory: str = ""
    sums_calls: bool = False
    is_replaced: bool = False
    growth: CallGrowth | None = None

    @property
    def document(self) -> str:
        return json.dumps(self.fields)

    @property
    def stages(self) -> int:
        return len(self.fields["stages"])

    @property
    def replicas(self) -> int:
        return max(stage_replicas(self.fields))

    @property
    def divides_batch(self) -> bool:
        return self.replicas > 1 or self.fields["microbatches"] > 1

    @property
    def normalizes_parts(self) -> bool:
        return normalizes_parts(self.fields)

    def suits(self, inputs: Sequence[Tensor]) -> bool:
        return len(inputs[0]) < _REPLANNED_GROWTH * self.samples and elements(inputs) <= self.most_elements


def elements(inputs: Sequence[Tensor]) -> int:
    """Returns the size of the largest tensor whose size is known, and at least 1."""
    return max([1] + [size for tensor in inputs if isinstance(size := tensor.numel(), int)])


class Layout:
    """Takes tables that ``Config`` has checked. Raises for a key that ``path`` does not support.

    If the weights ``will_be_placed``, it takes the keys of that path. ``delays`` is whether each step's
    gradients are applied one step late. ``rule_keys`` are those of an exchange rule, if there is one.
    """

    def __init__(
        self,
        path: _native.ExecutionPath,
        parallel: Table,
        train: Table,
        processes: int,
        forbids_fallback: bool,
        will_be_placed: bool = False,
        rule_options: Table | None = None,
    ) -> None:
        if processes > 1 and world.size() > 1:
            raise invalid("the launcher has started the processes; leave out processes")
        tables = json.dumps({"parallel": parallel, "train": train})
        keys = json.loads(
            _native.keys_for_calls(_native.ExecutionPath.PLACED if will_be_placed else path, tables)
        )
        self.rule_keys, self.rule_options = _rule_keys(keys["launcher"], parallel), rule_options or {}
        self.delays = keys["parallel"].get("schedule") == DELAYED_SCHEDULE
        if self.delays:  # each call still has a flush
            del keys["parallel"]["schedule"]
        self._path, self._parallel, self._train = path, json.dumps(keys["parallel"]), keys["train"]
        self.loop_keys = list[str](keys["loop"])  # those of ``train`` that Trainer's loop applies
        self.parallel: dict[str, Any] = keys["parallel"]
        self.wants_integers = self._train.get("kernels") == "int8"
        self.processes, self.forbids_fallback = processes, forbids_fallback
        self.is_placed, self.trained_weights = False, "auto"
        self.gpus: list[torch.device] = []  # of this process, if weights are placed on them
        self.keeps_devices = False  # the weights are on these GPUs already
        # Under a launcher, returns process 0's numbers, collectively.
        self.agree: Callable[[list[int]], list[int]] | None = None
        self.timeout_s: float | None = keys["parallel"].get("timeout_s")  # None: waits follow progress
        self._plans: dict[object, dict[str | None, CallPlan]] = {}
        self._training: list[tuple[CallPlan, _native.HostPlan]] = []  # until the optimizer is known
        self._optimizer = _optimizer_memory(OptimizerNeeds())
        self._process_bytes: int | None = None
        self.share_cores([])

    def share_cores(self, core_ids: list[str]) -> None:
        """Leaves their part of the cores to the launcher's other processes. The ids are those of all."""
        if self.is_placed:
            return
        self._request = _native.LayoutRequest(self._path, self._parallel, self.processes, core_ids, 0)
        self.workers, self.divides = self._request.call_workers(), self._request.may_divide_calls()
        self.is_open = self._request.leaves_calls_open()  # Python may be chosen

    def stage_keys(self) -> dict[str, Any]:
        """Returns the keys of ``parallel`` that constrain the stages."""
        return {key: self.parallel[key] for key in _STAGE_KEYS if key in self.parallel}

    def may_use_spare_memory(self, plan: CallPlan) -> bool:
        """Whether the plan recomputes layers, although no key asks for that or describes the memory."""
        is_free = self.parallel.keys().isdisjoint(("recompute", "memory_bytes", "cluster"))
        return is_free and plan.fields["recompute"] == "layer" and not plan.streamed

    def placed_keys(
        self,
        graphs: CallGraphs,
        order: str | None,
        checkpoints: bool,
        samples: int,
        devices: Collection[ClusterDevice],
    ) -> tuple[dict[str, Any], str]:
        """Returns the fixed keys of a call on these devices, and a note if its batch stays whole."""
        request = _native.LayoutRequest(_native.ExecutionPath.PLACED, self._parallel, len(devices), [], 0)
        on_gpu = not any(device.link for device in devices)
        keys, _, note = _native.choose_layout(request, _limits(graphs, order, checkpoints, samples, on_gpu))
        return json.loads(keys), note

    def place(self, trained_weights: str, gpus: list[torch.device], keeps_devices: bool) -> None:
        """Leaves the stages to a placement of the weights, whose calls never go to Python for speed."""
        self.is_placed, self.trained_weights = True, trained_weights
        self.gpus, self.keeps_devices = gpus, keeps_devices
        self.workers, self.divides, self.is_open = 1, True, False

    @property
    def has_adaptive_codec(self) -> bool:
        return str(self.parallel.get("boundary_codec")).endswith("ada-top-k")

    @property
    def runner_config(self) -> str:
        keys = ["timeout_s", "encrypt", "boundary_codec", "boundary_ratio"]
        if self.is_placed:
            keys += ["threads", "codec"]
        parallel = {"workers": self.workers} | {
            key: self.parallel[key] for key in keys if key in self.parallel
        }
        if self.has_adaptive_codec:  # the placement gives the runners each link's ratio
            parallel["boundary_codec"] = self.parallel["boundary_codec"].replace("ada-", "")
        return json.dumps({"parallel": parallel, "train": {"batch": 1 << 30} | self._train})

    def plan(
        self,
        graphs: CallGraphs,
        order: str | None,
        checkpoints: bool,
        inputs: Sequence[Tensor],
        tensors: dict[str, Tensor],
    ) -> CallPlan:
        """Finds or makes a plan. ``order`` is the schedule that suits the calls; None without gradients."""
        manifest, samples = graphs.manifest, len(inputs[0])
        layers, whole_batch = [layer["name"] for layer in manifest["layers"]], manifest["whole_batch"]
        weights = sorted(each["shape"] for each in manifest["tensors"] if not _is_constant(each["name"]))
        key = (
            json.dumps([layers, weights, list(whole_sequences(manifest))]),
            bool(whole_batch),
            graphs.mixes_samples,
            checkpoints,
        )
        on_gpu = not all(tensor.is_cpu for tensor in tensors.values())
        plans = {} if on_gpu else self._plans.setdefault(key, {})  # a GPU's plan needs no profile
        for planned_order, plan in plans.items():
            if order in (None, planned_order) and plan.suits(inputs):
                return plan
        limits = _limits(graphs, order, checkpoints, samples, has_one_worker=on_gpu)
        end_own_team()
        example = [] if on_gpu else list(inputs)
        plans[order] = self._planned(graphs, limits, samples, tensors, example, trains=order is not None)
        return plans[order]

    def unprofiled_plan(
        self,
        graphs: CallGraphs,
        order: str | None,
        checkpoints: bool,
        samples: int,
        tensors: dict[str, Tensor],
    ) -> CallPlan:
        """Returns a plan for one call, in which one worker has PyTorch's threads."""
        limits = _limits(graphs, order, checkpoints, samples, has_one_worker=True)
        plan = self._planned(graphs, limits, samples, tensors, [])
        plan.fields["threads"], plan.most_elements = torch.get_num_threads(), 0
        return plan

    def _planned(
        self,
        graphs: CallGraphs,
        limits: _native.ModelLimits,
        samples: int,
        tensors: dict[str, Tensor],
        example: list[Tensor],
        trains: bool = False,
    ) -> CallPlan:
        if self._process_bytes is None:  # later, the optimizer's state would count too
            self._process_bytes = 0 if _native.uses_fixed_costs() else sum(process_memory(tensors.values()))
        train = json.dumps(self._train)
        planned = _native.plan_calls(
            self._request, limits, train, self._optimizer, graphs.native, tensors, example
        )
        fields, note = json.loads(planned.document()), planned.note
        if fields.get("layer_splits") and (whole := whole_sequences(graphs.manifest)):
            name, reason = next(iter(whole.items()))
            layers = counted(len(whole), "layer")
            note = note or f"every worker computes all tokens in {layers}; for '{name}', {reason}"
        plan = CallPlan(fields, samples, note)
        if example and trains:
            self._predict_memory(plan, planned)
            self._training.append((plan, planned))
        return plan

    def _predict_memory(self, plan: CallPlan, planned: _native.HostPlan) -> bool:
        """Updates the plan's description of its memory. Returns whether it fits."""
        tensors, fits = planned.memory(self._optimizer)
        peak = byte_count(tensors + (self._process_bytes or 0), is_precise=True)
        plan.memory = f"{peak} at the peak, with {byte_count(tensors)} of tensors"
        return fits

    def use_optimizer(self, needs: OptimizerNeeds) -> None:
        """Replaces the assumed optimizer. Plans that were short of memory, or now are, are made again."""
        self._optimizer = _optimizer_memory(needs)
        while self._training:
            plan, planned = self._training.pop()
            was_short = any(note.startswith("to fit in memory") for note in plan.fields.get("notes", []))
            if not self._predict_memory(plan, planned) or was_short:
                plan.most_elements = 0


def _rule_keys(for_launcher: Table, parallel: Table) -> dict[str, Any]:
    """Returns the keys of an exchange rule between a launcher's processes. Raises if there are none."""
    if for_launcher and not ("rule" in for_launcher and world.size()):
        key, needs = ("rule", "torchrun") if "rule" in for_launcher else ("codec", "hosts, or a rule")
        reason = "parallelize leaves the loop and the weights to your script"
        raise Error(
            f"{reason}; this key needs millrace.Trainer, or {needs}",
            code="unsupported",
            key=f"parallel.{key}",
        )
    keys = ("rule", "codec", "timeout_s", "encrypt")
    return {key: parallel[key] for key in keys if for_launcher and key in parallel}


def _optimizer_memory(needs: OptimizerNeeds) -> tuple[int, int, int]:
    return needs.buffers, *needs.temporaries(on_gpu=False)


def _limits(
    graphs: CallGraphs, order: str | None, checkpoints: bool, samples: int, has_one_worker: bool
) -> _native.ModelLimits:
    """``has_one_worker`` asks for the layout of a model on one GPU, which needs no profile."""
    whole_batch = graphs.manifest["whole_batch"]
    return _native.ModelLimits(
        samples,
        graphs.mixes_samples,
        whole_batch,
        has_one_worker,
        [layer["name"] for layer in graphs.manifest["layers"]],
        order or "",
        checkpoints,
        whole_batch == ONE_SAMPLE,
        len(whole_sequences(graphs.manifest)) < len(graphs.manifest["layers"]),
    )


def _is_constant(name: str) -> bool:
    return name.split(".")[-2:-1] == ["constant"]
