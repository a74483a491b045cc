"""Builds a run's configuration from the tables that ``Trainer`` is given."""

import json
import math
import os
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from . import _native
from ._convert import Conversion
from ._errors import Error
from ._optimizer import KEYS

Table = Mapping[str, Any]
_MAX_DEFAULT_WORKERS = 8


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
        for key in ("workers", "threads"):
            if self.parallel.get(key) == "auto":
                del self.parallel[key]
        for key in self.train.keys() & KEYS:
            raise _invalid("this comes from the optimizer; set it there", f"train.{key}")
        sizes = {key: value for key, value in self.parallel.items() if key != "microbatch_size"}
        parallel = {"workers": self._least_workers()} | sizes
        _native.check_config(
            json.dumps({"parallel": parallel, "rule": self.rule, "train": {"batch": 1 << 30} | self.train})
        )
        if self.parallel.get("max_restarts"):
            raise _invalid(
                "Millrace cannot start your script again; use torchrun --max-restarts, with run_dir and "
                'resume="auto"',
                "parallel.max_restarts",
            )
        if parallel["workers"] < processes:
            raise _invalid(f"{processes} processes need at least as many workers", "parallel.workers")

    def _least_workers(self) -> int:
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

    def complete(self, training: Conversion, samples: int, optimizer_keys: Table) -> dict[str, Any]:
        manifest = training.manifest
        if self.train.get("dtype", manifest["dtype"]) != manifest["dtype"]:
            raise _invalid(
                f"the model's parameters are {manifest['dtype']}; convert the model instead", "train.dtype"
            )
        parallel = {"workers": self._default_workers(samples)} | self.parallel
        self._leave_to_planner(parallel, manifest)
        # A first batch that is too small for the layout leaves microbatches empty, as a last one may.
        ranks_of_replica = parallel.get("stages", 1) * parallel.get("split_parts", 1)
        replicas = max(_listed(parallel.get("replicas", parallel["workers"] // ranks_of_replica)))
        batch = max(samples, parallel.get("microbatches", 1) * replicas)
        return {
            "name": re.sub(r"\W", "_", manifest["name"]),
            "parallel": parallel,
            "rule": self.rule,
            "train": {"batch": batch} | self.train | dict(optimizer_keys),
        }

    def _default_workers(self, samples: int) -> int:
        if self._processes > 1 or self.parallel.keys() & {"stages", "replicas"}:
            return self._least_workers()
        cores = max(1, len(os.sched_getaffinity(0)) // int(self.parallel.get("threads", 1)))
        return min(cores, samples, _MAX_DEFAULT_WORKERS)

    def _leave_to_planner(self, parallel: dict[str, Any], manifest: Table) -> None:
        """Lets the simulator choose the layout, and the microbatches if they do not change the result."""
        dividing_matters = manifest["whole_batch"] or any(
            layer["mixes_samples"] for layer in manifest["layers"]
        )
        decided = parallel.keys() & {"plan", "microbatches", "microbatch_size", "replan", "deal", "chunks"}
        no_layout = self._processes == 1 and self.parallel.keys() <= {"threads", "pin_threads", "timeout_s"}
        if no_layout or (
            not decided and not dividing_matters and _native.has_flush(parallel.get("schedule", "1f1b"))
        ):
            parallel["plan"] = "auto"
        if parallel.get("plan") == "auto":
            parallel.setdefault("rule", "bsp")
            parallel.setdefault("schedule", "1f1b")
            parallel.setdefault("split", "none")
            if dividing_matters and "microbatch_size" not in parallel:
                parallel.setdefault("microbatches", 1)


def _listed(value: Any) -> list[Any]:
    return value if isinstance(value, list) else [value]


def _table(table: Table | None, name: str) -> dict[str, Any]:
    """A copy with JSON's types. A key whose value is None is left out."""
    if table is not None and not isinstance(table, Mapping):
        raise _invalid(f"expected a dict of the keys of [{name}], found a {type(table).__name__}", name)
    copy = {}
    for key, value in (table or {}).items():
        try:
            copy[str(key)] = json.loads(json.dumps(value, default=_plain, allow_nan=False))
        except (TypeError, ValueError, AttributeError):
            raise _invalid(
                f"expected a finite number, a text or a list, found {value!r}", f"{name}.{key}"
            ) from None
    return {key: value for key, value in copy.items() if value is not None}


def _plain(value: Any) -> Any:
    return str(value) if isinstance(value, Path) else value.tolist()


def _invalid(message: str, key: str) -> Error:
    return Error(message, code="invalid-argument", key=key)
