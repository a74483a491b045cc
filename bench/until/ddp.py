"""One process of the DDP baseline. It times and stops a run like `millrace compare --until`."""

import contextlib
import math
import statistics
import sys
import time
from multiprocessing.connection import Client
from typing import Any

import torch
import torch.distributed as dist
from safetensors.torch import load_file
from speed.allocator import check_tcmalloc

from .converted import loss, make_model
from .studies import Study


class Replica:
    def __init__(self, study: Study, data: str, lr: float) -> None:
        self.study, self.data = study, load_file(data)
        self.model: Any = make_model(study.task, study.smoke)
        self.model.to(memory_format=torch.channels_last)
        self.trained = [parameter for parameter in self.model.parameters() if parameter.requires_grad]
        self.optimizer = (
            torch.optim.SGD(self.trained, lr, momentum=study.train["momentum"], fused=True)
            if study.train["optimizer"] == "sgd"
            else torch.optim.AdamW(self.trained, lr, fused=True)
        )

    def step(self, module: torch.nn.Module, batch: torch.Tensor) -> None:
        own = batch.chunk(dist.get_world_size())[dist.get_rank()]
        self.optimizer.zero_grad()
        torch.autograd.backward(loss(module(self.data["train.input"][own]), self.data["train.target"][own]))
        self.optimizer.step()

    def evaluate(self) -> dict[str, float]:
        """Each process takes a part of the test set, with the mean of their batch norm statistics."""
        size = dist.get_world_size()
        for name, buffer in self.model.named_buffers():
            if "running_" in name:
                dist.all_reduce(buffer.div_(size))
        sums = torch.zeros(2, dtype=torch.float64)
        inputs, targets = self.data["test.input"], self.data["test.target"]
        self.model.eval()
        with torch.no_grad():
            for rows in torch.split(
                torch.arange(dist.get_rank(), len(inputs), size), self.study.train["batch"]
            ):
                logits, target = self.model(inputs[rows]), targets[rows]
                sums[0] += loss(logits, target) * target.numel()
                sums[1] += (logits.argmax(-1) == target).sum()
        self.model.train()
        dist.all_reduce(sums)
        return dict(zip(("loss", "accuracy"), (sums / targets.numel()).tolist(), strict=True))

    def costs(self) -> dict[str, float]:
        """Of a step without communication."""
        seconds = []
        for _ in range(2 if self.study.smoke else 30):
            start_s = time.perf_counter()
            self.step(self.model, torch.arange(self.study.train["batch"]))
            seconds.append(time.perf_counter() - start_s)
        return {"step_s": statistics.median(seconds), "bytes": sum(each.nbytes for each in self.trained)}

    def curve(self, seed: int, give_up_step: float) -> dict[str, Any]:
        study, batch = self.study, self.study.train["batch"]
        module = torch.nn.parallel.DistributedDataParallel(
            self.model,
            bucket_cap_mb=study.ddp_bucket_mb,
            gradient_as_bucket_view=True,
            forward_sync_buffers=False,
            init_sync=False,  # the weights are equal already
        )
        torch.manual_seed(seed)
        orders = [torch.randperm(len(self.data["train.input"])) for _ in range(study.train["epochs"])]
        batches = [rows for order in orders for rows in torch.split(order, batch) if len(rows) == batch]
        batches = batches[: study.train.get("max_steps")]
        torch.manual_seed(1000 * seed + dist.get_rank())  # for dropout
        points: list[dict[str, float]] = []
        step, train_s = 0, 0.0
        while math.isfinite((metrics := self.evaluate())["loss"]):
            points.append({"step": step, "train_s": train_s, **metrics})
            if study.shortfall(metrics) <= 0 or step >= min(len(batches), give_up_step):
                return {"points": points, "diverged": False}
            start_s = time.perf_counter()
            for rows in batches[step : step + math.ceil(study.eval_samples / batch)]:
                self.step(module, rows)
                step += 1
            seconds = torch.tensor(time.perf_counter() - start_s)
            dist.all_reduce(seconds, dist.ReduceOp.MAX)
            train_s += float(seconds)
        return {"points": points, "diverged": True}


def serve(address: str) -> None:
    """A message holds the arguments of Replica, the name of a method, and its arguments."""
    check_tcmalloc()
    dist.init_process_group("gloo")
    with Client(address) as connection, contextlib.suppress(EOFError):
        while True:
            setup, method, arguments = connection.recv()
            connection.send(getattr(Replica(*setup), method)(*arguments))
    dist.destroy_process_group()


if __name__ == "__main__":
    serve(sys.argv[1])
