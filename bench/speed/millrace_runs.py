"""Trains a workload with Millrace: a builtin model with the program, another with the Python package."""

import itertools
import json
import os
import re
import tempfile
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

from .processes import Channel, RunError
from .results import Run
from .tasks import make_task
from .timing import Budget, time_training
from .workloads import Workload, write_run_config

ENDLESS = [
    "train.epochs=1000000",
    "train.eval_every_epochs=0",
    "train.checkpoint_every_epochs=0",
    "train.drop_last=true",
]


def describe_layout(plan: dict[str, Any]) -> str:
    replicas = "-".join(str(len(stage["ranks"]) // plan["split_parts"]) for stage in plan["stages"])
    words = [f"replicas {replicas}", f"microbatches {plan['microbatches']}", plan["schedule"], plan["rule"]]
    optional = {"split_parts": 1, "recompute": "none", "shard": "none"}
    words += [f"{key} {plan[key]}" for key, default in optional.items() if plan[key] != default]
    words += [f"threads {plan['threads']}"] if "threads" in plan else []
    return ", ".join(words)


def trainer_tables(settings: list[str]) -> dict[str, Any]:
    """Turns TABLE.KEY=VALUE into the arguments of millrace.Trainer. A bare word is a string."""
    tables: dict[str, Any] = {}
    for setting in settings:
        path, text = setting.split("=", 1)
        table, key = path.split(".", 1)
        try:
            value = json.loads(text)
        except ValueError:
            value = text
        tables.setdefault(table, {})[key] = value
    return tables


def check_parameters(summary: str, expected: int) -> None:
    """Reads the count in the summary that `millrace train` prints. A profile's bytes include padding."""
    count = re.search(r"([\d,]+) parameters", summary)
    if count is None:
        raise RunError("the output of `millrace train` has no parameter count")
    if count[1] != f"{expected:,}":
        raise RunError(f"Millrace's model has {count[1]} parameters, and its PyTorch twin {expected:,}")


@dataclass(frozen=True)
class MillraceRun:
    workload: Workload
    parameters: int  # of PyTorch's model
    settings: list[str]  # TABLE.KEY=VALUE; the last value of a key counts
    program: str
    cache: Path

    def measure(self, budget: Budget, log: Path) -> Run:
        empty_cache = not any(self.cache.rglob("*.json"))
        with tempfile.TemporaryDirectory() as name:
            folder = Path(name)
            job = self._run_program if self.workload.builtin else self._run_trainer
            run = time_training([partial(job, folder)], self.workload.batch, budget, log)
            if self.workload.builtin:
                check_parameters(log.read_text(), self.parameters)
            layout = describe_layout(json.loads((folder / "run/plan.json").read_text()))
        return replace(run, layout=layout, empty_cache=empty_cache)

    def _run_program(self, folder: Path, channel: Channel) -> None:
        os.environ["MILLRACE_CACHE"] = str(self.cache)
        config = write_run_config(self.workload, folder)
        settings = [f"--set={setting}" for setting in ENDLESS + self.settings]
        channel.send("start")
        channel.execute([self.program, "train", str(config), "--json", f"--run-dir={folder}/run", *settings])

    def _run_trainer(self, folder: Path, channel: Channel) -> None:
        import millrace

        os.environ["MILLRACE_CACHE"] = str(self.cache)
        task = make_task(self.workload)
        batches = [
            task.trainer_batch(task.batch(self.workload.batch)) for _ in range(self.workload.num_batches)
        ]
        optimizer = task.optimizer(task.model.parameters())
        tables = trainer_tables(self.settings)
        channel.send("start")
        with millrace.Trainer(task.model, optimizer, loss=task.trainer_loss(), **tables) as trainer:
            (folder / "run").mkdir()
            (folder / "run/plan.json").write_text(json.dumps(trainer.plan(batches[0]).to_dict()))
            for batch in itertools.cycle(batches):
                trainer.step(batch)
                channel.send("step")
