"""One process of llama_link.py. The first message chooses the system, and each later one times some steps."""

import contextlib
import itertools
import sys
import time
from collections.abc import Callable, Iterator
from multiprocessing.connection import Client, Connection
from typing import Any

import torch
import torch.distributed as dist
from runner.allocator import check_tcmalloc
from runner.memory import peak_bytes, reset_peak
from runner.timing import WARMUP_STEPS

from .link_systems import LAYOUTS, PEERS, link_llama
from .millrace_runs import OUTLASTS_PAUSES, describe_layout, trainer_tables
from .tasks import make_task, trained_parameters

DDP_BUCKETS_MB = [1, 4, 25]
TUNING_STEPS = 2

Step = Callable[[], float]  # trains on the next batch, and returns its loss


def mean_step_s(step: Step, steps: int, untimed: int = 1) -> float:
    for _ in range(untimed):
        step()
    start_s = time.perf_counter()
    for _ in range(steps):
        step()
    return (time.perf_counter() - start_s) / steps


def peer_step(setup: dict[str, Any], bucket_mb: int | None = None) -> Step:
    task = make_task(link_llama(setup["batch"]))
    rank, size = dist.get_rank(), dist.get_world_size()
    batches = itertools.cycle([column.chunk(size)[rank] for column in batch] for batch in task.batches())
    blocks = task.model.model.layers
    if setup["compile"]:
        for block in blocks:
            block.compile()
    module: torch.nn.Module = task
    if setup["system"] == "ddp":
        module = torch.nn.parallel.DistributedDataParallel(
            task, bucket_cap_mb=bucket_mb, gradient_as_bucket_view=True, forward_sync_buffers=False
        )
    else:
        from torch.distributed.device_mesh import init_device_mesh
        from torch.distributed.fsdp import fully_shard

        mesh = init_device_mesh("cpu", (size,))
        for unit in (*blocks, task):
            fully_shard(unit, mesh=mesh)
    optimizer = task.optimizer(trained_parameters(task), fused=True)

    def step() -> float:
        optimizer.zero_grad()
        loss = module(*next(batches))
        loss.backward()
        optimizer.step()
        return float(loss.detach())

    return step


@contextlib.contextmanager
def peer(setup: dict[str, Any]) -> Iterator[tuple[Step, str]]:
    check_tcmalloc()
    dist.init_process_group("gloo")
    if setup["system"] == "ddp":
        seconds = torch.tensor(
            [mean_step_s(peer_step(setup, size), TUNING_STEPS, WARMUP_STEPS) for size in DDP_BUCKETS_MB]
        )
        dist.all_reduce(seconds)
        bucket_mb = DDP_BUCKETS_MB[int(seconds.argmin())]
        yield peer_step(setup, bucket_mb), f"buckets of {bucket_mb} MiB"
    else:
        yield peer_step(setup), "a unit per block"
    dist.destroy_process_group()


@contextlib.contextmanager
def trainer(setup: dict[str, Any]) -> Iterator[tuple[Step, str]]:
    import millrace

    task = make_task(link_llama(setup["batch"]))
    batches = list(map(task.trainer_batch, task.batches()))
    tables = trainer_tables([OUTLASTS_PAUSES, "parallel.threads=1", *LAYOUTS[setup["system"]], *setup["set"]])
    with millrace.Trainer(task.model, task.optimizer(trained_parameters(task)), **tables) as run:
        layout = describe_layout(run.plan(batches[0]).to_dict())
        cycle = itertools.cycle(batches)
        yield lambda: run.step(next(cycle)), layout


def serve(connection: Connection) -> None:
    setup = connection.recv()
    with (peer if setup["system"] in PEERS else trainer)(setup) as (step, layout):
        losses = [step() for _ in range(WARMUP_STEPS)]
        connection.send({"layout": layout, "loss": losses[-1]})
        with contextlib.suppress(EOFError):
            while steps := connection.recv():
                reset_peak()
                step_s = mean_step_s(step, steps)
                connection.send({"step_s": step_s, "peak_bytes": peak_bytes(), "layout": layout})


if __name__ == "__main__":
    serve(Client(sys.argv[1]))
