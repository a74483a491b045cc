"""Runs DDP on one link, tunes it as `millrace compare --lr` does, and keeps each finished run."""

import contextlib
import hashlib
import json
import math
import tempfile
from dataclasses import replace
from functools import cached_property
from pathlib import Path
from typing import Any

from speed.link import linked_namespaces
from speed.torchrun import TorchrunJob

from .studies import PIPEDREAM_RATIO, Study

DDP = "PyTorch DDP"


class Baseline(contextlib.ExitStack):
    """Its processes start with the first run that was not kept, and end with the `with` block."""

    def __init__(self, study: Study, mbit: int, data: Path) -> None:
        super().__init__()
        self._study, self._mbit, self._data = replace(study, candidates={}), mbit, data

    def paper_link_mbit(self) -> int:
        """Between two hosts, an all-reduce sends the gradient's size in each direction."""
        costs = self._ask(0.0, "costs")
        return int(max(1, 8e-6 * costs["bytes"] / (PIPEDREAM_RATIO * costs["step_s"])))

    def candidate(self, rates: list[float]) -> dict[str, Any]:
        """An entry of curves.json."""
        tuning: list[dict[str, Any]] = []
        for lr in rates:
            tuning.append(self._run(lr, 1, min((self._order(run)[0] for run in tuning), default=math.inf)))
        best = min(tuning, key=self._order)
        others = [self._run(best["lr"], seed, math.inf) for seed in range(2, self._study.seeds + 1)]
        return {"name": DDP, "runs": [best, *others], "tuning": tuning}

    def _order(self, run: dict[str, Any]) -> tuple[float, float]:
        shortfall = math.inf if run["diverged"] else self._study.shortfall(run["points"][-1])
        return run["points"][-1]["step"] if shortfall <= 0 else math.inf, shortfall

    def _run(self, lr: float, seed: int, give_up_step: float) -> dict[str, Any]:
        print(f"{DDP}, seed {seed}, lr {lr:g}", flush=True)
        return {"seed": seed, "lr": lr, **self._ask(lr, "curve", seed, give_up_step)}

    def _ask(self, lr: float, method: str, *arguments: float) -> Any:
        message = ((self._study, str(self._data), lr), method, arguments)
        digest = hashlib.sha256(repr(message).encode()).hexdigest()[:12]
        kept = self._data.with_name(f"ddp-{self._mbit}mbit-{digest}.json")
        if not kept.exists():
            draft = kept.with_suffix(".tmp")
            draft.write_text(json.dumps(self._job.ask(message)[0]))
            draft.replace(kept)
        return json.loads(kept.read_text())

    @cached_property
    def _job(self) -> TorchrunJob:
        spaces = self.enter_context(linked_namespaces(f"{self._mbit}mbit"))
        scratch = Path(self.enter_context(tempfile.TemporaryDirectory()))
        return self.enter_context(TorchrunJob("until.ddp", spaces, 29500, scratch, tcmalloc=True))
