"""The script of every_host.py and whole_runs.py. It reports once it has a model, and after each turn."""

import itertools
import json
import os
import subprocess
import sys
import time
from collections.abc import Callable
from typing import Any

import torch
import torch.distributed as dist
from runner.allocator import check_tcmalloc
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
from torch.nn import functional as F

from .common import LEARNING_RATE, Report, Setup, llama, lora_config, parallelized, tokens
from .images import ImagePipeline, images, vgg16
from .pipeline import Pipeline
from .tasks import TASKS

Step = Callable[[int], float | None]  # computes a step's gradients, and returns its loss if it has it

_LORA_RANK = 4
_BATCHES = 4  # of a task; they are made beforehand, as a loader's processes would
_DDP_BUCKET_MB = 4  # so that the exchange overlaps with the backward pass of a small model


def _model(setup: Setup) -> Any:
    if setup["task"]:
        torch.manual_seed(0)
        return TASKS[setup["task"]].model().train()
    if setup["shape"] is None:
        return vgg16()
    model = llama(setup["shape"])
    model.config.use_cache = False
    if setup["calls"] > 1:  # the usual recipe of large models, and TRL's default
        model.gradient_checkpointing_enable()
    if setup["lora"]:
        import peft

        model = peft.get_peft_model(model, lora_config(_LORA_RANK))
    return model.train()


def _own_loop(model: Any, setup: Setup, rank: int = 0, copies: int = 1) -> Step:
    """Reads each call's loss, as Transformers' Trainer does."""

    def of_images(step: int) -> float:
        inputs, labels = images(step)
        loss = F.cross_entropy(model(inputs), labels)
        loss.backward()  # type: ignore[no-untyped-call]
        return loss.item()

    def of_tokens(step: int) -> float:
        total = 0.0
        for part in tokens(setup["shape"], step).chunk(copies)[rank].chunk(setup["calls"]):
            loss = model(input_ids=part, labels=part).loss / setup["calls"]
            loss.backward()
            total += loss.item()
        return total

    def of_task(step: int) -> float:
        batch = batches[step % len(batches)]
        loss = model(**{name: each.chunk(copies)[rank] for name, each in batch.items()})["loss"]
        loss.backward()
        return float(loss.item())

    if setup["task"]:
        batches = [
            TASKS[setup["task"]].batch(torch.Generator().manual_seed(seed)) for seed in range(_BATCHES)
        ]
        return of_task
    return of_images if setup["shape"] is None else of_tokens


def _side(model: Any, setup: Setup) -> tuple[Any, Step]:
    """Returns the module whose weights this process updates, and its step."""
    if setup["kind"] == "millrace":
        return parallelized(model, setup), _own_loop(model, setup)
    check_tcmalloc()
    if setup["kind"] == "eager":
        return model, _own_loop(model, setup)
    dist.init_process_group("gloo")
    if setup["kind"].startswith("ddp"):
        wrapped = torch.nn.parallel.DistributedDataParallel(
            model, gradient_as_bucket_view=True, bucket_cap_mb=_DDP_BUCKET_MB
        )
        if setup["kind"] == "ddp":
            wrapped.register_comm_hook(None, fp16_compress_hook)
        return wrapped, _own_loop(wrapped, setup, dist.get_rank(), dist.get_world_size())
    if setup["shape"] is None:
        stage = ImagePipeline(model)
        return stage, lambda step: stage.backward(*images(step))
    pipeline = Pipeline(model, setup["shape"], is_v=False)
    return pipeline, lambda step: pipeline.backward(tokens(setup["shape"], step))


def _layout(module: Any, setup: Setup) -> dict[str, str]:
    if setup["kind"] != "millrace":
        return {"layout": getattr(module, "layout", "")}
    import millrace

    rows = str(millrace.explain(module)).splitlines()
    return {
        "layout": "\n".join(
            row for row in rows if row.split()[0] in ("plan", "host", "step", "traffic", "start")
        )
    }


def _placement(module: Any, setup: Setup) -> object:
    """Returns a value that changes when Millrace moves weights."""
    if setup["kind"] != "millrace":
        return None
    from millrace._parallel.routing.attachment import attachment_of

    placement = getattr(attachment_of(module).runtime.workers, "placement", None)  # type: ignore[union-attr]
    return (
        placement and placement.reviewed and (placement.reviewed.plan.groups, placement.reviewed.plan.owners)
    )


def _traced_step() -> dict[str, Any]:
    """Returns each host's computing in the last step, and what limits the step, from `millrace status`."""
    printed = subprocess.check_output([sys.executable, "-m", "millrace", "status", "--json"], timeout=600)
    (job,) = (job for job in json.loads(printed)["jobs"] if job.get("pid") == os.getpid())
    compute_s = {host["host"]: host.get("compute_s", 0) for host in job["hosts"]}
    return {"step_s": job.get("step_s"), "compute_s": compute_s, "conclusion": job.get("conclusion")}


def train(setup: Setup, report: Report) -> None:
    """Each message is a number of steps, or None, which asks for the last step's trace."""
    torch.set_num_threads(1)  # no host has more than one core
    model = _model(setup)
    if setup["kind"] == "millrace":
        import millrace  # noqa: F401
    count: Any = report()
    module, step = _side(model, setup)
    trained = [each for each in module.parameters() if each.requires_grad]
    rate = TASKS[setup["task"]].learning_rate if setup["task"] else LEARNING_RATE
    optimizer = torch.optim.AdamW(trained, rate, fused=True)
    numbers = itertools.count()
    placed: object = None
    while True:
        ends_s, losses, moves = [time.perf_counter()], [], list[int]()
        for number in itertools.islice(numbers, count):
            losses.append(step(number))
            optimizer.step()
            optimizer.zero_grad()
            ends_s.append(time.perf_counter())
            earlier, placed = placed, _placement(module, setup)
            moves += [number + 1] if earlier and earlier != placed else []
        seconds = [end_s - start_s for start_s, end_s in itertools.pairwise(ends_s)]
        count = report(
            start_s=ends_s[0], seconds=seconds, losses=losses, moves=moves, **_layout(module, setup)
        )
        while count is None:
            count = report(**_traced_step())
