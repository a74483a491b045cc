"""How each system trains a task, in one of its processes."""

import functools
import itertools
import json
import math
import shutil
import time
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from runner.allocator import check_tcmalloc
from speed.millrace_runs import OUTLASTS_PAUSES, describe_layout, trainer_tables
from torch.nn import functional as F

from .design import Setup, System
from .pipeline import loss_of, plan_of, stage_of
from .studies import DENSE_STEPS, POWERSGD_RANK
from .tasks import TASKS, Batch, Task

_NUMBERS = itertools.count()  # of the learners, which all processes of a job make in the same order


@functools.cache
def _task(name: str, smoke: bool) -> Task:
    return TASKS[name](smoke)


def preload(setup: Setup) -> None:
    """Loads the data and the libraries, which would take long under a CPU quota."""
    import millrace  # noqa: F401

    task = _task(setup.task, setup.smoke)
    task.optimizer(task.model().parameters(), setup.lr)


class Learner:
    """The ordinary training loop, in one process. Subclasses change the model or a step."""

    def __init__(self, setup: Setup) -> None:
        self.setup, self.side, self.task = setup, setup.side, _task(setup.task, setup.smoke)
        self._number, self._steps = next(_NUMBERS), 0
        self._microbatches = max(setup.hosts, setup.batch // self.task.microbatch_size)
        model = self.task.model()
        if not self.side.system.is_millrace:
            check_tcmalloc()
            model.to(memory_format=torch.channels_last)
        self.model = self._wrap(model)
        trained = [each for each in self.model.parameters() if each.requires_grad]
        self.optimizer = self.task.optimizer([{"params": trained}], setup.lr)  # a stage may have none

    def train(self, steps: int) -> dict[str, Any]:
        """Returns when the next steps start and when each ends, and their losses if this process has them."""
        numbers = range(self._steps, self._steps + steps)
        reply = self._train(self.task.batches(self.setup.seed, self.setup.batch, numbers))
        self._steps += steps
        return reply

    def evaluate(self) -> dict[str, float]:
        return self.task.evaluate(self.model)

    def layout(self) -> str:
        """What Millrace has planned."""
        return ""

    def close(self) -> None:
        """Ends what would outlive the object."""

    def _wrap(self, model: Any) -> Any:
        return model

    def _tables(self, model: Any) -> dict[str, Any]:
        """Returns Millrace's keys, with a plan file for a side that has cuts."""
        setup, side = self.setup, self.side
        settings = [OUTLASTS_PAUSES, *side.settings, *filter(None, [setup.variant])]
        if side.cuts:
            path = Path(f"plan-{side.system.name}-{self._number}.json")
            path.write_text(json.dumps(plan_of(model, side.cuts, setup.hosts)))
            settings.append(f"parallel.plan={path}")
        if len(side.cuts) + 1 == setup.hosts:
            settings.append(f"parallel.microbatches={self._microbatches}")
        return trainer_tables(settings)

    def _train(self, batches: list[Batch]) -> dict[str, Any]:
        times_s, losses = [time.perf_counter()], []
        for step, batch in enumerate(batches, self._steps):
            if self.setup.decay_steps:
                self.optimizer.param_groups[0]["lr"] = self.setup.lr * (1 - step / self.setup.decay_steps)
            losses.append(self._backward(batch))
            self.optimizer.step()
            self.optimizer.zero_grad()
            times_s.append(time.perf_counter())
        return {"times_s": times_s, "losses": [each for each in losses if each is not None]}

    def _backward(self, batch: Batch) -> float | None:
        loss = self.task.loss(self.model, batch)
        torch.autograd.backward(loss)
        return loss.item()


def _join() -> None:
    if not dist.is_initialized():
        dist.init_process_group("gloo")


class Replica(Learner):
    """A process of DDP."""

    def _wrap(self, model: Any) -> Any:
        from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook

        _join()
        model = torch.nn.parallel.DistributedDataParallel(
            model,
            # With several buckets, PowerSGD's chained all-reduces may start in different orders on Gloo.
            bucket_cap_mb=1024 if self.side.hook == "powersgd" else 1,
            gradient_as_bucket_view=True,
            forward_sync_buffers=False,
            init_sync=False,  # the weights are equal already
        )
        if self.side.hook == "fp16":
            model.register_comm_hook(None, default_hooks.fp16_compress_hook)
        elif self.side.hook == "powersgd":
            make_state: Any = powerSGD_hook.PowerSGDState
            state = make_state(None, matrix_approximation_rank=POWERSGD_RANK, start_powerSGD_iter=DENSE_STEPS)
            model.register_comm_hook(state, powerSGD_hook.powerSGD_hook)
        return model

    def _backward(self, batch: Batch) -> float | None:
        inputs, targets = (each.chunk(dist.get_world_size())[dist.get_rank()] for each in batch)
        return super()._backward((inputs, targets))

    def evaluate(self) -> dict[str, float]:
        return self.task.evaluate(self.model.module, dist.get_rank(), dist.get_world_size())


class Stage(Learner):
    """A stage of ``torch.distributed.pipelining``, under its 1F1B."""

    def _wrap(self, model: Any) -> Any:
        from torch.distributed import pipelining

        _join()
        part = stage_of(model, self.side.cuts, dist.get_rank())
        stage = pipelining.PipelineStage(part, dist.get_rank(), self.setup.hosts, torch.device("cpu"))
        self._schedule = pipelining.Schedule1F1B(stage, self._microbatches, loss_fn=loss_of)
        return part

    def _backward(self, batch: Batch) -> float | None:
        if dist.get_rank() < self.setup.hosts - 1:
            inputs = [batch[0]] if dist.get_rank() == 0 else []
            self._schedule.step(*inputs, return_outputs=False)
            return None
        losses: list[torch.Tensor] = []
        self._schedule.step(target=batch[1], losses=losses, return_outputs=False)
        return sum(each.item() for each in losses) / len(losses)


class OneLine(Learner):
    """``parallelize`` under ``millrace run``."""

    def _wrap(self, model: Any) -> Any:
        import millrace

        return millrace.parallelize(model, **self._tables(model))

    def layout(self) -> str:
        import millrace

        return str(millrace.explain(self.model))

    def close(self) -> None:
        import millrace

        millrace.release(self.model)


class OneLineReplica(OneLine, Replica):
    """``parallelize`` in the place of DDP."""

    def _wrap(self, model: Any) -> Any:
        _join()
        return super()._wrap(model)

    def _tables(self, model: Any) -> dict[str, Any]:
        """Adds what Millrace chooses under the CPU quota, which is set only after the first steps."""
        tables = super()._tables(model)
        tables["parallel"] |= {"workers": 1, "threads": 1}
        return tables


class TrainerProcess(Learner):
    """``millrace.Trainer`` on every host. It calls ``fit``, because ``step`` needs a flush."""

    def __init__(self, setup: Setup) -> None:
        import millrace

        super().__init__(setup)
        self._has_loss = not isinstance(self.model, torch.nn.Sequential)
        self._reply: dict[str, list[float]] = {}
        self._run_dir = Path.cwd().parent / f"run-{self._number}"  # shared, so that saving needs no link
        tables = self._tables(self.model)
        tables["parallel"] |= {"threads": 1, "pin_threads": False}
        self._trainer = millrace.Trainer(
            self.model,
            self.optimizer,
            loss=None if self._has_loss else F.cross_entropy,
            train={"on_nonfinite": "continue"},  # the search tries rates that diverge
            run_dir=self._run_dir,
            callbacks=[self._note_step],
            verbose=False,
            **tables,
        )

    def evaluate(self) -> dict[str, float]:
        return self._trainer.evaluate(list(map(self._arguments, self.task.test_batches())))

    def layout(self) -> str:
        return describe_layout(json.loads((self._run_dir / "plan.json").read_text()))

    def close(self) -> None:
        self._trainer.close()
        shutil.rmtree(self._run_dir / "checkpoints", ignore_errors=True)

    def _arguments(self, batch: Batch) -> object:
        return {"input_ids": batch[0], "labels": batch[1]} if self._has_loss else batch

    def _note_step(self, event: Any) -> None:
        """Only process 0 gets this call."""
        self._reply["times_s"].append(time.perf_counter())
        self._reply["losses"].append(math.nan if event.loss is None else event.loss)

    def _train(self, batches: list[Batch]) -> dict[str, Any]:
        self._reply = {"times_s": [time.perf_counter()], "losses": []}
        self._trainer.fit(list(map(self._arguments, batches)))
        if self._reply["losses"] and not self.side.cuts:
            self._reply["exchanges_s"] = self._last_exchanges_s()
        return self._reply

    def _last_exchanges_s(self) -> list[float]:
        """Returns how long each rank has spent in the all-reduces of the timed steps."""
        seconds = []
        for rank in json.loads((self._run_dir / "trace.json").read_text())["ranks"]:
            events = [each for each in rank["events"] if "REDUCE" in each["action"]]
            seconds += [each["end_s"] - each["start_s"] for each in events[-self.side.timed_steps :]]
        return seconds


LEARNERS: dict[System, type[Learner]] = {
    System.ONE_PROCESS: Learner,
    System.DDP: Replica,
    System.PIPELINING: Stage,
    System.ACROSS_HOSTS: OneLine,
    System.AS_DDP: OneLineReplica,
    System.TRAINER: TrainerProcess,
}
