"""Checks the tables that ``parallelize`` is given, and plans each program."""

import json
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from torch import Tensor

from .. import _native
from .._config import Config, Table, normalizes_parts
from .._convert.calls.conversion import ONE_SAMPLE
from .._convert.calls.graphs import CallGraphs
from .._errors import Error, invalid
from .._formats import PlanFile
from . import world

_MICROBATCH_KEYS = {"microbatches", "microbatch_size"}
_LAYOUT_KEYS = {"workers", "stages", "schedule", "chunks", "plan", "replicas", *_MICROBATCH_KEYS}
_KEYS = {"threads", "recompute", "memory_bytes", "cluster", "timeout_s", *_LAYOUT_KEYS}
_FIXED = {"rule": "bsp", "shard": "none", "split": "none"}
_REPLANNED_GROWTH = 4  # of the batch


@dataclass(eq=False)
class CallPlan:
    """``fields`` are those of a plan file. ``note`` says why it is not the layout that was asked for."""

    fields: PlanFile
    samples: int
    note: str

    @property
    def document(self) -> str:
        return json.dumps(self.fields)

    @property
    def replicas(self) -> int:
        return max(len(stage["ranks"]) for stage in self.fields["stages"])

    @property
    def normalizes_parts(self) -> bool:
        return normalizes_parts(self.fields)

    def suits(self, samples: int) -> bool:
        return samples < _REPLANNED_GROWTH * self.samples


class Layout:
    def __init__(self, parallel: Table | None, train: Table | None, processes: int) -> None:
        if type(processes) is not int or processes < 1:
            raise invalid(f"processes must be a whole number from 1, not {processes!r}")
        if processes > 1 and world.size() > 1:
            raise invalid("the launcher has started the processes; leave out processes")
        fallback = "warn"
        if isinstance(train, Mapping):
            train = dict(train)
            fallback = train.pop("fallback", fallback)
        if fallback not in ("warn", "error"):
            message = f'expected "warn" or "error", found {fallback!r}'
            raise invalid(message, key="train.fallback")
        config = Config(parallel, None, train, processes)
        self.processes, self.forbids_fallback = processes, fallback == "error"
        self._parallel = {key: value for key, value in config.parallel.items() if _FIXED.get(key) != value}
        self._train = {key: value for key, value in config.train.items() if (key, value) != ("device", "cpu")}
        for key in sorted(self._parallel.keys() - _KEYS):
            raise _needs_trainer(f"parallel.{key}", "this key")
        if "device" in self._train:
            raise _needs_trainer("train.device", "move the module to the GPU yourself, because this key")
        for key in sorted(self._train.keys() - {"kernels"}):
            raise _needs_trainer(f"train.{key}", "this key")
        if not _native.has_flush(self._parallel.get("schedule", "1f1b")):
            raise _needs_trainer("parallel.schedule", "a schedule without a flush")
        self.timeout_s = float(self._parallel.get("timeout_s", 60))
        is_open = processes == 1 and not self._parallel.keys() & {"stages", "replicas"}
        self._given_workers = self._parallel.get("workers", None if is_open else config.least_workers())
        self._is_given = processes > 1 or bool(self._parallel.keys() & _LAYOUT_KEYS)
        self.is_open = processes == 1 and self._parallel.keys() <= {"timeout_s"}  # Python may be chosen
        self._plans: dict[Any, dict[str | None, CallPlan]] = {}
        self.share_cores([])

    def share_cores(self, core_ids: list[str]) -> None:
        """Leaves their part of the cores to the launcher's other processes. The ids are those of all."""
        self._cores = _native.share_of_cores(core_ids)
        self._has_processes = self.processes > 1 or self._cores < _native.share_of_cores([])
        self._workers = self._given_workers or self._cores
        self.divides = self._has_parts()

    def _has_parts(self) -> bool:
        microbatches = self._parallel.get("microbatches", 2 if "microbatch_size" in self._parallel else None)
        if microbatches is None:
            return bool(self._workers > 1)
        return bool(microbatches > 1 or self._workers > self._parallel.get("stages", 1))

    @property
    def runner_config(self) -> str:
        parallel = {"workers": self._workers, "timeout_s": self.timeout_s}
        return json.dumps({"parallel": parallel, "train": {"batch": 1 << 30} | self._train})

    def plan(
        self,
        graphs: CallGraphs,
        order: str | None,
        checkpoints: bool,
        inputs: Sequence[Tensor],
        tensors: dict[str, Tensor],
    ) -> CallPlan:
        """``order`` is the schedule that suits the calls, or None if they have no backward pass."""
        manifest, samples = graphs.manifest, len(inputs[0])
        if not all(tensor.is_cpu for tensor in tensors.values()):
            return self._plan_for_gpu(graphs, samples, order or "gpipe", checkpoints)
        weights = [each["shape"] for each in manifest["tensors"] if not _is_constant(each["name"])]
        layers = json.dumps([[layer["name"] for layer in manifest["layers"]], sorted(weights)])
        plans = self._plans.setdefault(
            (layers, bool(manifest["whole_batch"]), graphs.mixes_samples, checkpoints), {}
        )
        for planned_order, plan in plans.items():
            if order in (None, planned_order) and plan.suits(samples):
                return plan
        parallel, note = self._possible_layout(graphs, samples)
        recompute = parallel.pop("recompute", "layer" if checkpoints else None)
        if self._has_processes:  # the planner would give all cores to this one
            parallel.setdefault(
                "threads", max(1, self._cores // parallel.setdefault("workers", self._workers))
            )
        config = Config(parallel, None, self._train, 1).complete(manifest, samples, {})
        table: Any = config["parallel"]
        table |= _FIXED | {"schedule": parallel.get("schedule", order or "gpipe")}
        if recompute and not manifest["whole_batch"]:  # where the planner keeps Trainer from recomputing
            table["recompute"] = recompute

        def planned() -> Any:
            return json.loads(_native.plan_calls(json.dumps(config), graphs.native, tensors, list(inputs)))

        plan = CallPlan(planned(), samples, note)
        # With one microbatch, only one stage would work at a time.
        is_open = not table.keys() & {"microbatches", "chunks"} and samples >= 2 * plan.replicas
        if is_open and len(plan.fields["stages"]) > 1 and plan.fields["microbatches"] == 1:
            table["microbatches"] = 2
            plan.fields = planned()
        plan.fields["recompute"] = recompute or plan.fields.get("recompute", "none")
        if plan.replicas == plan.fields["microbatches"] == 1 and "threads" not in self._parallel:
            # The stages take turns, so each may use the cores of all.
            threads = plan.fields.get("threads", 1) * plan.fields["workers"]
            plan.fields["threads"] = min(threads, self._cores)
        plans[order] = plan
        return plan

    def _plan_for_gpu(self, graphs: CallGraphs, samples: int, order: str, checkpoints: bool) -> CallPlan:
        """The module keeps its weights on one GPU, where further workers would only take turns."""
        size = self._parallel.get("microbatch_size", samples)
        microbatches, note = self._parallel.get("microbatches", math.ceil(samples / size)), ""
        if self._workers > 1 and self._parallel.keys() & {"workers", "stages", "replicas"}:
            note = "a module on a GPU has one worker; for several GPUs, use torchrun or millrace.Trainer"
        if microbatches > 1 and (reason := graphs.manifest["whole_batch"]):
            microbatches, note = 1, f"the batch is not divided: {reason}"
        fields: PlanFile = {
            "workers": 1,
            "stages": [{"layers": [layer["name"] for layer in graphs.manifest["layers"]], "ranks": [0]}],
            "schedule": order,
            "microbatches": microbatches,
            "recompute": self._parallel.get("recompute", "layer" if checkpoints else "none"),
        }
        return CallPlan(fields, samples, note)

    def _possible_layout(self, graphs: CallGraphs, samples: int) -> tuple[dict[str, Any], str]:
        parallel, manifest, note = dict(self._parallel), graphs.manifest, ""
        replicas = parallel.get("replicas", 1)
        stages = parallel.get("stages", len(replicas) if isinstance(replicas, list) else 1)
        replicas = max(replicas) if isinstance(replicas, list) else replicas
        reason = manifest["whole_batch"]
        layers = len(manifest["layers"])
        if graphs.mixes_samples and not reason and not parallel.keys() & _MICROBATCH_KEYS:
            # Replicas share the statistics of batch normalization; microbatches cannot.
            if self.is_open and not self._has_processes:
                return parallel, note
            if "replicas" not in parallel:
                workers = self._workers if self._is_given else self._cores // parallel.get("threads", 1)
                replicas = min(workers // stages, samples // 2)
                parallel = {key: value for key, value in parallel.items() if key not in _LAYOUT_KEYS}
                parallel |= {"stages": stages, "replicas": replicas}
            if replicas > 1 and layers >= stages:
                return parallel | {"microbatches": 1}, note
            reason = "batch normalization takes its statistics from all of it; set replicas to divide it"
        if reason or layers < stages:
            if self._is_given and self._workers > 1 and reason != ONE_SAMPLE:
                note = (
                    f"the batch is not divided: {reason}"
                    if reason
                    else f"it has too few layers for {stages} stages"
                )
            parallel = {key: value for key, value in parallel.items() if key not in _LAYOUT_KEYS}
            stages = min(stages, layers, self._workers)
            parallel |= {"workers": stages, "stages": stages} | ({"microbatches": 1} if reason else {})
        elif size := parallel.pop("microbatch_size", None):
            parallel["microbatches"] = math.ceil(samples / (size * replicas))
        return parallel, note


def _is_constant(name: str) -> bool:
    return name.split(".")[-2:-1] == ["constant"]


def _needs_trainer(key: str, what: str) -> Error:
    message = f"parallelize leaves the loop and the weights to your script; {what} needs millrace.Trainer"
    return Error(message, code="unsupported", key=key)
