"""Builds a run's configuration from the tables that ``Trainer`` is given."""

import json
import math
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, cast

import torch

from .. import _native
from .._convert import Conversion
from .._convert.ir.model_format import Manifest, has_batch_norm
from .._errors import Error, invalid
from .._formats.documents import PlanFile, RunConfig, TrainTable
from .._reports.plan import Plan, stage_replicas
from .optimizer import KEYS

Table = Mapping[str, Any]
DELAYED_SCHEDULE = "pipedream-2bw"  # see millrace/core/constraints.h
_MAX_MANUAL_SEED = 2**42  # without manual_seed, PyTorch starts from 64 random bits
_LONG_SEQUENCE = 1024  # a shorter one is not what exceeds a worker's memory


class Config:
    """Checks the tables at once. ``complete`` adds what depends on the model and the first batch.

    If it ``may_delay``, ``DELAYED_SCHEDULE`` only delays the gradients, so it suits any layout.
    """

    def __init__(
        self,
        parallel: Table | None,
        rule: Table | None,
        train: Table | None,
        processes: int,
        may_delay: bool = False,
        replaces_ddp: bool = False,
    ) -> None:
        self.parallel, self.rule, self.train = (
            _table(parallel, "parallel"),
            _table(rule, "rule"),
            _table(train, "train"),
        )
        self._processes = processes
        self._workers = 0  # the number in a run that has begun
        for key in ("workers", "threads"):
            if self.parallel.get(key) == "auto":
                del self.parallel[key]
        for key in self.train.keys() & KEYS:
            raise invalid(
                f'this comes from the optimizer; set it there, not in train["{key}"]', f"train.{key}"
            )
        if (
            "workers" not in self.parallel
            and (of_file := _workers_of_file(self.parallel)) > self.least_workers()
        ):
            self.parallel["workers"] = of_file
        tables = self.without_model()
        if may_delay and self.parallel.get("schedule") == DELAYED_SCHEDULE:
            tables["parallel"] = {key: each for key, each in tables["parallel"].items() if key != "schedule"}
        if replaces_ddp and self.parallel.get("rule", "bsp") != "bsp":
            tables["rule"] = {}  # `rule_config` checks them, with the number of processes
        _native.check_config(json.dumps(tables))
        if tables["parallel"]["workers"] < processes:
            raise invalid(f"{processes} processes need at least as many workers", "parallel.workers")

    def without_model(self) -> dict[str, Table]:
        """Returns a valid configuration of what is known before the model and the first batch."""
        sizes = {key: value for key, value in self.parallel.items() if key != "microbatch_size"}
        parallel = {"workers": self.least_workers()} | sizes
        return {"parallel": parallel, "rule": self.rule, "train": {"batch": 1 << 30} | self.train}

    def choose_seed(self, saved: int | None, launched: bool) -> str | None:
        """Sets the seed: a checkpoint's, else that of ``torch.manual_seed``, else 1 with a note."""
        # Under a launcher each process may have another, and all must agree before they connect.
        is_manual = torch.initial_seed() < _MAX_MANUAL_SEED and not launched
        self.train["seed"] = saved if saved is not None else torch.initial_seed() if is_manual else 1
        if saved is None and not is_manual:
            return 'dropout and shuffling use seed 1; train={"seed": N} sets another'
        return None

    def continue_from(self, settings: RunConfig) -> None:
        """Keeps the workers of a run whose model is converted again."""
        self._workers = settings["parallel"]["workers"]

    def least_workers(self) -> int:
        """Returns the number of workers that the layout and the processes need."""
        return _native.least_workers(json.dumps(self.parallel), self._processes)

    def split_from(self) -> float:
        """Returns the least length of sequences that a plan may divide. Their graphs take time to make."""
        split, plan = self.parallel.get("split"), self.parallel.get("plan", "")
        if split == "none":
            return math.inf
        if split == "sequence" or _native.has_layer_splits(plan):
            return 0
        has_workers = self.parallel.get("workers", self.least_workers()) > 1
        return _LONG_SEQUENCE if split is None and has_workers else math.inf

    def complete(self, manifest: Manifest, samples: int, optimizer_keys: Table) -> RunConfig:
        if self.train.get("dtype", manifest["dtype"]) != manifest["dtype"]:
            raise invalid(
                f"the model's parameters are {manifest['dtype']}; convert the model instead", "train.dtype"
            )
        path, on_gpu = _native.ExecutionPath.TRAINER, self.train.get("device", "cpu") != "cpu"
        parallel, batch, _ = _native.choose_layout(
            _native.LayoutRequest(path, json.dumps(self.parallel), self._processes, [], self._workers),
            _native.ModelLimits(samples, has_batch_norm(manifest), manifest["whole_batch"], on_gpu),
        )
        return {
            "name": re.sub(r"\W", "_", manifest["name"]),
            "parallel": json.loads(parallel),
            "rule": self.rule,
            "train": cast(TrainTable, {"batch": batch} | self.train | dict(optimizer_keys)),
        }


def split_key(train: Table | None, key: str, choices: Sequence[str]) -> tuple[Table | None, str]:
    """Returns the table without a key that only Python reads, and its value: by default the first."""
    if not isinstance(train, Mapping):
        return train, choices[0]
    rest = dict(train)
    if (value := rest.pop(key, None)) not in (None, *choices):
        raise invalid(f"expected {' or '.join(map(json.dumps, choices))}, found {value!r}", f"train.{key}")
    return rest, value or choices[0]


def split_fallback(train: Table | None) -> tuple[Table | None, bool]:
    """Returns the table without its key ``fallback``, and whether that forbids running in Python."""
    rest, value = split_key(train, "fallback", ("warn", "error"))
    return rest, value == "error"


def normalizes_parts(plan: PlanFile) -> bool:
    """Whether batch norm sees parts of the batch. Replicas with one microbatch each see all of it."""
    replicas = set(stage_replicas(plan))
    is_whole = replicas == {1} or (len(replicas) == 1 and plan.get("rule", "bsp") == "bsp")
    return plan["microbatches"] > 1 or (_native.has_flush(plan["schedule"]) and not is_whole)


def describe_batch_norm(training: Conversion, plan: Plan) -> str | None:
    """Returns a warning if the user's keys divide the batch of a batch norm."""
    if has_batch_norm(training.manifest) and normalizes_parts(plan._file):
        return (
            "your keys divide the batch, so batch norm uses the statistics of each part; to match PyTorch, "
            "leave microbatches, microbatch_size, rule and batch_norm unset"
        )
    return None


def check_replacement(training: Conversion, plan: Plan) -> None:
    """Rejects a new conversion that the planner would reject only after the workers have ended."""
    divides = plan.microbatches > 1 or max(stage_replicas(plan._file)) > 1
    if training.manifest["whole_batch"] and divides and _native.has_flush(plan.schedule):
        raise invalid(f"this layout divides the batch, but {training.manifest['whole_batch']}")


def _workers_of_file(parallel: Table) -> int:
    """Returns the workers of the plan file that the keys name, or 0 if there is no valid one."""
    try:
        return int(json.loads(_native.read_plan(str(parallel.get("plan", ""))))["workers"])
    except Error:
        return 0


def _table(table: Table | None, name: str) -> dict[str, Any]:
    """Returns a copy with JSON's types, and without the keys whose value is None."""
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


def _plain(value: Any) -> object:
    return str(value) if isinstance(value, Path | torch.device) else value.tolist()
