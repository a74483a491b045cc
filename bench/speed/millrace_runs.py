"""Trains a workload with Millrace: a builtin model with the program, another with the Python package."""

import contextlib
import itertools
import json
import os
import re
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

from runner.processes import Channel, Processes, RunError
from runner.timing import Length, Measure, Run, Training

from .tasks import Task, make_task, trained_parameters
from .workloads import Workload, write_run_config

OUTLASTS_PAUSES = "parallel.timeout_s=3600"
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
    in_own_loop: bool = False  # around millrace.parallelize, instead of millrace.Trainer

    @contextlib.contextmanager
    def start(self, log: Path, timeout_s: float) -> Iterator[Measure]:
        empty_cache = not any(self.cache.rglob("*.json"))
        in_python = self._run_own_loop if self.in_own_loop else self._run_trainer
        job = self._run_program if self.workload.builtin else in_python
        with (
            tempfile.TemporaryDirectory() as folder,
            Processes([partial(job, Path(folder))], log, timeout_s) as processes,
        ):
            training = Training(processes, self.workload.batch)

            def measure(length: Length, warmup_steps: int) -> Run:
                run = training.measure(length, warmup_steps)
                if self.workload.builtin:
                    check_parameters(log.read_text(), self.parameters)
                    layout = describe_layout(json.loads(Path(folder, "run/plan.json").read_text()))
                else:
                    layout = Path(folder, "layout").read_text()
                if (predicted := Path(folder, "predicted")).exists():
                    run = replace(run, predicted_step_s=float(predicted.read_text()))
                return replace(run, layout=layout, empty_cache=empty_cache)

            yield measure

    def _run_program(self, folder: Path, channel: Channel) -> None:
        os.environ["MILLRACE_CACHE"] = str(self.cache)
        config = write_run_config(self.workload, folder)
        settings = [f"--set={setting}" for setting in (*ENDLESS, OUTLASTS_PAUSES, *self.settings)]
        channel.send("start")
        channel.execute([self.program, "train", str(config), "--json", f"--run-dir={folder}/run", *settings])

    def _prepare(self) -> tuple[Task, list[Any], dict[str, Any]]:
        os.environ["MILLRACE_CACHE"] = str(self.cache)
        task = make_task(self.workload)
        return (
            task,
            list(map(task.trainer_batch, task.batches())),
            trainer_tables([OUTLASTS_PAUSES, *self.settings]),
        )

    def _run_trainer(self, folder: Path, channel: Channel) -> None:
        import millrace

        task, batches, tables = self._prepare()
        optimizer = task.optimizer(trained_parameters(task))
        channel.send("start")
        with (
            task.casting(),
            millrace.Trainer(task.model, optimizer, loss=task.trainer_loss(), **tables) as trainer,
        ):
            plan = trainer.plan(batches[0])
            (folder / "layout").write_text(describe_layout(plan.to_dict()))
            (folder / "predicted").write_text(f"{plan.step_s:.4g}")
            for batch in itertools.cycle(batches):
                trainer.step(batch)
                channel.send("step")

    def _run_own_loop(self, folder: Path, channel: Channel) -> None:
        import millrace

        task, _, tables = self._prepare()
        optimizer, batches = task.optimizer(trained_parameters(task), fused=True), task.batches()
        channel.send("start")
        model = millrace.parallelize(task.model, **tables)
        for step, batch in enumerate(itertools.cycle(batches)):
            optimizer.zero_grad()
            task(*batch).backward()
            optimizer.step()
            if step in (0, 2):  # the second call chooses the layout
                ran = millrace.explain(model)
                words = [f"{key} {getattr(ran, key)}" for key in ("stages", "replicas", "microbatches")]
                words += [f"{ran.native_share:.0%} native"] if ran.fallbacks else []
                (folder / "layout").write_text(", ".join(words))
            channel.send("step")
