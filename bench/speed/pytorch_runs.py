"""Trains a workload with PyTorch: in one process with threads, with DDP, or in a two-stage pipeline."""

import contextlib
import itertools
import os
import tempfile
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from runner.allocator import check_tcmalloc
from runner.processes import Channel, Processes
from runner.timing import Measure, Training
from torch import Tensor, nn

from .setups import Setup
from .tasks import Task, make_task, trained_parameters
from .workloads import Workload

Backward = Callable[..., None]  # computes the gradients of a batch


class ContiguousGradient(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, x: Tensor) -> Tensor:
        return x.view_as(x)

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> Tensor:
        return gradient.contiguous()


class Stage(nn.Module):
    """Gloo sends only contiguous tensors. Channels-last images cross as NHWC views, to avoid a copy."""

    def __init__(self, body: nn.Module, first: bool, channels_last: bool) -> None:
        super().__init__()
        self.body, self.first, self.channels_last = body, first, channels_last

    def forward(self, x: Tensor) -> Any:
        if self.first:
            return self._permuted(self.body(x), 0, 2, 3, 1).contiguous()
        return self.body(self._permuted(ContiguousGradient.apply(x), 0, 3, 1, 2))

    def _permuted(self, x: Tensor, *order: int) -> Tensor:
        return x.permute(order) if self.channels_last and x.dim() == len(order) else x


@dataclass(frozen=True)
class PyTorchRun:
    workload: Workload
    setup: Setup
    cores: int
    microbatches: int
    cut: int  # the number of blocks in a pipeline's first stage

    @property
    def processes(self) -> int:
        return {"threads": 1, "ddp": self.cores, "pipeline": 2}[self.setup.strategy]

    @contextlib.contextmanager
    def start(self, log: Path, timeout_s: float) -> Iterator[Measure]:
        """Needs a running ForkServer."""
        with tempfile.TemporaryDirectory() as folder:
            jobs = [partial(self._train, rank, Path(folder, "store")) for rank in range(self.processes)]
            with Processes(jobs, log, timeout_s, "forkserver") as processes:
                yield Training(processes, self.workload.batch).measure

    def _train(self, rank: int, store: Path, channel: Channel) -> None:
        check_tcmalloc()
        torch.set_num_threads(self.cores // self.processes)
        if self.processes > 1:
            os.environ["GLOO_SOCKET_IFNAME"] = "lo"
            dist.init_process_group("gloo", store.as_uri(), rank=rank, world_size=self.processes)
        task = make_task(self.workload)
        batches = task.batches()
        if self.setup.strategy == "ddp":
            batches = [
                tuple(column.chunk(self.processes)[rank].clone() for column in batch) for batch in batches
            ]
        if self.setup.channels_last:
            task.to(memory_format=torch.channels_last)
            batches = [(images.to(memory_format=torch.channels_last), labels) for images, labels in batches]
        channel.send("start")
        pipelined = self.setup.strategy == "pipeline"
        module, backward = self._pipeline_stage(task, rank) if pipelined else self._whole_model(task)
        optimizer = task.optimizer(trained_parameters(module), fused=True)
        for batch in itertools.cycle(batches):
            optimizer.zero_grad()
            backward(*batch)
            optimizer.step()
            if rank == 0:
                channel.send("step")

    def _compiled(self, function: Any) -> Any:
        return (
            torch.compile(function, dynamic=bool(self.workload.lengths)) if self.setup.compiled else function
        )

    def _whole_model(self, task: Task) -> tuple[nn.Module, Backward]:
        module: nn.Module = task
        if self.setup.strategy == "ddp":
            module = nn.parallel.DistributedDataParallel(
                task, gradient_as_bucket_view=True, forward_sync_buffers=False
            )
        loss = self._compiled(module)
        return module, lambda *batch: loss(*batch).backward()

    def _pipeline_stage(self, task: Task, rank: int) -> tuple[nn.Module, Backward]:
        from torch.distributed.pipelining import PipelineStage, Schedule1F1B

        first, last = nn.Sequential(*task.blocks()[: self.cut]), nn.Sequential(*task.blocks()[self.cut :])
        tied = [p for p in first.parameters() if any(p is other for other in last.parameters())]
        module = Stage(self._compiled(last if rank else first), rank == 0, self.setup.channels_last)
        stage = PipelineStage(module, rank, 2, torch.device("cpu"))
        schedule: Any = Schedule1F1B(stage, self.microbatches, loss_fn=self._compiled(task.loss))

        def backward(inputs: Tensor, target: Tensor) -> None:
            if rank == 0:
                schedule.step(inputs)
            else:
                schedule.step(target=target, return_outputs=False)
            for parameter in tied:
                assert parameter.grad is not None
                dist.all_reduce(parameter.grad)

        return module, backward
