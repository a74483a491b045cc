"""Builds a run's configuration from the tables that ``Trainer`` is given."""

import json
import math
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any, cast

import torch

from . import _native
from ._convert import Conversion
from ._errors import invalid
from ._formats import ParallelTable, PlanFile, RunConfig, TrainTable
from ._optimizer import KEYS
from ._plan import Plan, stage_replicas

Table = Mapping[str, Any]
_MAX_MANUAL_SEED = 2**42  # without manual_seed, PyTorch starts from 64 random bits


class Config:
    """Checks the tables at once. ``complete`` adds what depends on the model and the first batch."""

    def __init__(
        self, parallel: Table | None, rule: Table | None, train: Table | None, processes: int
    ) -> None:
        self.parallel, self.rule, self.train = (
            _table(parallel, "parallel"),
            _table(rule, "rule"),
            _table(train, "train"),
        )
        self._processes = processes
        self._workers: int | None = None  # of a run that has begun
        for key in ("workers", "threads"):
            if self.parallel.get(key) == "auto":
                del self.parallel[key]
        for key in self.train.keys() & KEYS:
            raise invalid(
                f'this comes from the optimizer; set it there, not in train["{key}"]', f"train.{key}"
            )
        sizes = {key: value for key, value in self.parallel.items() if key != "microbatch_size"}
        parallel = {"workers": self.least_workers()} | sizes
        _native.check_config(
            json.dumps({"parallel": parallel, "rule": self.rule, "train": {"batch": 1 << 30} | self.train})
        )
        if parallel["workers"] < processes:
            raise invalid(f"{processes} processes need at least as many workers", "parallel.workers")

    def choose_seed(self, saved: int | None, launched: bool) -> str | None:
        """Takes a checkpoint's seed, else that of ``torch.manual_seed``, else 1. Returns a note for that."""
        # Under a launcher each process may have another, and all must agree before they connect.
        is_manual = torch.initial_seed() < _MAX_MANUAL_SEED and not launched
        self.train["seed"] = saved if saved is not None else torch.initial_seed() if is_manual else 1
        if saved is None and not is_manual:
            return 'dropout and shuffling use seed 1; train={"seed": N} sets another'
        return None

    def continue_from(self, settings: RunConfig) -> None:
        """A model that is converted again keeps its workers and its weights."""
        self._workers = settings["parallel"]["workers"]
        self.train.pop("init_weights", None)

    def least_workers(self) -> int:
        """The number that the layout and the processes need. Wrong types are left to the native check."""
        stages, replicas = self.parallel.get("stages", 1), self.parallel.get("replicas", 1)
        try:
            needed = (
                sum(replicas)
                if isinstance(replicas, list) and len(replicas) > 1
                else stages * math.prod(_listed(replicas))
            )
            return max(int(needed) * int(self.parallel.get("split_parts", 1)), self._processes)
        except (TypeError, ValueError):
            return self._processes

    def complete(self, manifest: Table, samples: int, optimizer_keys: Table) -> RunConfig:
        if self.train.get("dtype", manifest["dtype"]) != manifest["dtype"]:
            raise invalid(
                f"the model's parameters are {manifest['dtype']}; convert the model instead", "train.dtype"
            )
        parallel = {"workers": self._workers or self._default_workers(samples, manifest)} | self.parallel
        self._leave_to_planner(parallel, manifest)
        # A first batch that is too small for the layout leaves microbatches empty, as a last one may.
        ranks_of_replica = parallel.get("stages", 1) * parallel.get("split_parts", 1)
        replicas = max(_listed(parallel.get("replicas", parallel["workers"] // ranks_of_replica)))
        batch = max(samples, parallel.get("microbatches", 1) * replicas)
        return {
            "name": re.sub(r"\W", "_", manifest["name"]),
            "parallel": cast(ParallelTable, parallel),
            "rule": self.rule,
            "train": cast(TrainTable, {"batch": batch} | self.train | dict(optimizer_keys)),
        }

    def _default_workers(self, samples: int, manifest: Table) -> int:
        if self._processes > 1 or self.parallel.keys() & {"stages", "replicas"}:
            return self.least_workers()
        if self.train.get("device", "cpu") != "cpu":  # workers would only share the one GPU
            return self.least_workers()
        if self._has_no_layout() and manifest["whole_batch"]:
            return 1  # with all cores as its threads; stages would only take turns
        mixes_samples = self._has_no_layout() and _has_batch_norm(manifest)
        return _native.most_automatic_workers(samples, mixes_samples, int(self.parallel.get("threads", 1)))

    def _has_no_layout(self) -> bool:
        return self._processes == 1 and self.parallel.keys() <= {"threads", "pin_threads", "timeout_s"}

    def _leave_to_planner(self, parallel: dict[str, Any], manifest: Table) -> None:
        """Lets the simulator choose the layout, and the microbatches if they do not change the result."""
        dividing_matters = bool(manifest["whole_batch"]) or _has_batch_norm(manifest)
        decided = parallel.keys() & {"plan", "microbatches", "microbatch_size", "replan", "deal", "chunks"}
        if self._has_no_layout() and dividing_matters and parallel["workers"] > 1:
            parallel["replicas" if manifest["whole_batch"] else "stages"] = 1
        # Planner auto profiles parts of the batch, which such a model may not accept.
        if (self._has_no_layout() and not manifest["whole_batch"]) or (
            not decided and not dividing_matters and _native.has_flush(parallel.get("schedule", "1f1b"))
        ):
            parallel["plan"] = "auto"
        if parallel.get("plan") == "auto":
            parallel.setdefault("rule", "bsp")
            parallel.setdefault("schedule", "1f1b")
            parallel.setdefault("split", "none")
            if dividing_matters and "microbatch_size" not in parallel:
                parallel.setdefault("microbatches", 1)


def normalizes_parts(plan: PlanFile) -> bool:
    """Whether batch norm sees parts of the batch. Replicas with one microbatch each see all of it."""
    replicas = set(stage_replicas(plan))
    is_whole = replicas == {1} or (len(replicas) == 1 and plan.get("rule", "bsp") == "bsp")
    return plan["microbatches"] > 1 or (_native.has_flush(plan["schedule"]) and not is_whole)


def describe_batch_norm(training: Conversion, plan: Plan) -> str | None:
    """Says if the plan divides the batch of a batch norm."""
    if _has_batch_norm(training.manifest) and normalizes_parts(plan._file):
        return (
            "this layout divides the batch, so batch norm uses the statistics of each part; one microbatch "
            "per replica in every stage, under rule bsp, matches PyTorch"
        )
    return None


def check_replacement(training: Conversion, plan: Plan) -> None:
    """Rejects a new conversion that the planner would reject only after the workers have ended."""
    if training.manifest["whole_batch"] and _divides(plan):
        raise invalid(f"this layout divides the batch, but {training.manifest['whole_batch']}")


def _divides(plan: Plan) -> bool:
    has_replicas = max(stage_replicas(plan._file)) > 1
    return _native.has_flush(plan.schedule) and (plan.microbatches > 1 or has_replicas)


def _has_batch_norm(manifest: Table) -> bool:
    return any(layer["mixes_samples"] for layer in manifest["layers"])


def _listed(value: Any) -> list[Any]:
    return value if isinstance(value, list) else [value]


def _table(table: Table | None, name: str) -> dict[str, Any]:
    """A copy with JSON's types. A key whose value is None is left out."""
    if table is not None and not isinstance(table, Mapping):
        raise invalid(f"expected a dict, found a {type(table).__name__}", name)
    copy = {}
    for key, value in (table or {}).items():
        try:
            copy[str(key)] = json.loads(json.dumps(value, default=_plain, allow_nan=False))
        except (TypeError, ValueError, AttributeError):
            raise invalid(
                f"expected a finite number, a text or a list, found {value!r}", f"{name}.{key}"
            ) from None
    return {key: value for key, value in copy.items() if value is not None}


def _plain(value: Any) -> Any:
    return str(value) if isinstance(value, Path | torch.device) else value.tolist()
