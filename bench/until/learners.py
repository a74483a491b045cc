"""How each system trains a task, in one of its processes."""

import functools
import tempfile
import time
from typing import Any

import torch
import torch.distributed as dist
from hosts.scripts.common import await_workers, lora_config, parallelized
from speed.allocator import check_tcmalloc
from speed.millrace_runs import OUTLASTS_PAUSES, describe_layout, trainer_tables
from torch.nn import functional as F

from .pipeline import loss_of, stage_of
from .studies import LORA_RANK, POWERSGD_RANK, Setup, System
from .tasks import TASKS, Batch, Task


@functools.cache
def _task(name: str, smoke: bool) -> Task:
    return TASKS[name](smoke)


class Learner:
    """The ordinary training loop, in one process. Subclasses change the model or a step."""

    def __init__(self, setup: Setup) -> None:
        self.setup, self.side, self.task = setup, setup.side, _task(setup.task, setup.smoke)
        self._steps = 0
        model = self.task.model()
        if self.side.curve.lora:
            import peft

            model = peft.get_peft_model(model, lora_config(LORA_RANK))
        if not self.side.system.is_millrace:
            check_tcmalloc()
            model.to(memory_format=torch.channels_last)
        self.model = self._wrap(model)
        trained = [each for each in self.model.parameters() if each.requires_grad]
        self.optimizer = self.task.optimizer([{"params": trained}], setup.lr)  # a stage may have none

    def train(self, steps: int) -> dict[str, Any]:
        """Returns the mean time of the next steps, and their losses if this process has them."""
        numbers = range(self._steps, self._steps + steps)
        self._steps += steps
        return self._train(self.task.batches(self.setup.seed, self.side.curve.batch, numbers))

    def evaluate(self) -> dict[str, float]:
        return self.task.evaluate(self.model)

    def layout(self) -> str:
        """What Millrace has planned."""
        return ""

    def close(self) -> None:
        """Ends what would outlive the object."""

    def _wrap(self, model: Any) -> Any:
        return model

    def _train(self, batches: list[Batch]) -> dict[str, Any]:
        start_s = time.perf_counter()
        losses = [self._step(batch) for batch in batches]
        self._finish()
        step_s = (time.perf_counter() - start_s) / len(batches)
        return {"step_s": step_s, "losses": [each for each in losses if each is not None]}

    def _step(self, batch: Batch) -> float | None:
        loss = self._backward(batch)
        self.optimizer.step()
        self.optimizer.zero_grad()
        return loss

    def _backward(self, batch: Batch) -> float | None:
        loss = self.task.loss(self.model, batch)
        torch.autograd.backward(loss)
        return loss.item()

    def _finish(self) -> None:
        """Waits for work that a step has only queued."""


def _join() -> None:
    if not dist.is_initialized():
        dist.init_process_group("gloo")


class Replica(Learner):
    """DDP, or ``parallelize`` in its place."""

    def _wrap(self, model: Any) -> Any:
        from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook

        _join()
        if self.side.system.is_millrace:
            model = parallelized(model, {})
        else:
            model = torch.nn.parallel.DistributedDataParallel(
                model,
                bucket_cap_mb=self.side.bucket_mb,
                gradient_as_bucket_view=True,
                forward_sync_buffers=False,
                init_sync=False,  # the weights are equal already
            )
        if self.side.hook == "fp16":
            model.register_comm_hook(None, default_hooks.fp16_compress_hook)
        elif self.side.hook == "powersgd":
            make_state: Any = powerSGD_hook.PowerSGDState
            state = make_state(None, matrix_approximation_rank=POWERSGD_RANK, start_powerSGD_iter=2)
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
        part = stage_of(model, self.side.cut, dist.get_rank())
        stage = pipelining.PipelineStage(part, dist.get_rank(), 2, torch.device("cpu"))
        self._schedule = pipelining.Schedule1F1B(stage, self.side.microbatches, loss_fn=loss_of)
        return part

    def _backward(self, batch: Batch) -> float | None:
        if dist.get_rank() == 0:
            self._schedule.step(batch[0], return_outputs=False)
            return None
        losses: list[torch.Tensor] = []
        self._schedule.step(target=batch[1], losses=losses, return_outputs=False)
        return sum(each.item() for each in losses) / len(losses)


class OneLine(Learner):
    """``parallelize`` on this host, or under ``millrace run``."""

    def _wrap(self, model: Any) -> Any:
        setup = trainer_tables(list(self.side.settings))
        if self.side.system is System.ACROSS_HOSTS and not self.setup.is_timed:
            setup["speeds"] = [1.0, 1.0]  # so that other work on the machine does not move the cut
        return parallelized(model, setup)

    def _finish(self) -> None:
        if self.side.system is System.ACROSS_HOSTS:
            await_workers(self.model)

    def layout(self) -> str:
        import millrace

        return str(millrace.explain(self.model))


class TrainerProcess(Learner):
    """``millrace.Trainer`` on every host."""

    def __init__(self, setup: Setup) -> None:
        import millrace

        super().__init__(setup)
        self._has_loss = not isinstance(self.model, torch.nn.Sequential)
        self._ends_s: list[float] = []
        tables = trainer_tables([OUTLASTS_PAUSES, "parallel.threads=1", *self.side.settings])
        if self.side.needs_fit:
            tables["run_dir"] = tempfile.mkdtemp()
            tables["callbacks"] = [lambda _: self._ends_s.append(time.perf_counter())]
        loss = None if self._has_loss else F.cross_entropy
        self._trainer = millrace.Trainer(self.model, self.optimizer, loss=loss, verbose=False, **tables)

    def evaluate(self) -> dict[str, float]:
        return self._trainer.evaluate(list(map(self._arguments, self.task.test_batches())))

    def layout(self) -> str:
        (batch,) = self.task.batches(self.setup.seed, self.side.curve.batch, range(1))
        return describe_layout(self._trainer.plan(self._arguments(batch)).to_dict())

    def close(self) -> None:
        self._trainer.close()

    def _arguments(self, batch: Batch) -> object:
        return {"input_ids": batch[0], "labels": batch[1]} if self._has_loss else batch

    def _step(self, batch: Batch) -> float:
        return self._trainer.step(self._arguments(batch))

    def _train(self, batches: list[Batch]) -> dict[str, Any]:
        """``fit`` fills and drains the pipeline, and saves, so only its middle two thirds are timed."""
        if not self.side.needs_fit:
            return super()._train(batches)
        self._ends_s.clear()
        self._trainer.fit(list(map(self._arguments, batches)))
        margin = len(batches) // 6
        ends_s = self._ends_s[margin : len(batches) - margin] or [0.0, 0.0]  # only process 0 calls back
        return {"step_s": (ends_s[-1] - ends_s[0]) / (len(ends_s) - 1), "losses": []}


LEARNERS: dict[System, type[Learner]] = {
    System.ONE_PROCESS: Learner,
    System.DDP: Replica,
    System.PIPELINING: Stage,
    System.ONE_HOST: OneLine,
    System.ACROSS_HOSTS: OneLine,
    System.AS_DDP: Replica,
    System.TRAINER: TrainerProcess,
}
