"""`parallelize` in local processes, and under torchrun in the place of DistributedDataParallel."""

import contextlib
import copy
import os
import pickle
import signal
from pathlib import Path

import pytest
import safetensors.torch
import torch
import torch.distributed as dist
from parallelizing import (
    STAGES,
    STRICT,
    Net,
    assert_same_script,
    descend,
    mlp,
    randn,
    state_of,
    under_torchrun,
)
from torch import nn
from torch.nn import functional as F
from torch.nn.parallel import DistributedDataParallel

import millrace


def children(process=None):
    """Of the main thread only: the entries of other threads vanish as they end."""
    process = process or os.getpid()
    return set(Path(f"/proc/{process}/task/{process}/children").read_text().split())


def test_local_processes_survive_bad_batches_and_a_lost_process():
    before = children()

    def forward(self, x, y):
        logits = self.b(self.a(x).tanh()) + x[:, :3] * self.a.bias[0]
        return F.cross_entropy(logits, y), logits

    def script(wrap):
        model, y = wrap(Net(forward)), torch.arange(8) % 3
        for step in range(5):
            x = randn(8, 4).requires_grad_()
            yield descend(model, model(x, y)[step > 1].sum() * model(randn(8, 4), y)[step > 1].sum())
            yield x.grad
            model.b.weight.data.clamp_(-0.2, 0.2)
            model.b.bias.data = randn(3)
            with pytest.raises(IndexError):
                model(x, y + 1)
        safetensors.torch.save_model(model, "weights")
        assert safetensors.torch.load_file("weights").keys() == model.state_dict().keys()
        pending = model(x, y)[1].sum()
        for supervisor in children() - before:
            (worker,) = children(supervisor)
            os.kill(int(worker), signal.SIGKILL)
            with pytest.raises(millrace.Error, match="process 1"):
                model(x, y)
        yield descend(model, pending)

    assert assert_same_script(script, processes=2)[0].stages == 2
    assert children() <= before


def test_torchrun():
    assert under_torchrun(__file__).count("equal to DDP") == 2


def chosen_head(self, x, head):
    return getattr(self, head)(self.norm(self.a(x)))


def ddp_script(wrap, rank):
    torch.manual_seed(rank)
    model = wrap(Net(chosen_head, norm=nn.BatchNorm1d(6), unused=nn.Linear(1, 1)))
    optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.9)
    for step in range(4):
        optimizer.zero_grad()
        with model.no_sync():
            model(randn(6 + rank, 4), "b").square().mean().backward()
        falls_back = rank == 1 and step == 2
        with (
            model.module.a.register_forward_hook(lambda *_: None) if falls_back else contextlib.nullcontext()
        ):
            model(randn(6, 4), "bc"[rank * step % 2]).square().mean().backward()
        optimizer.step()
    output = model.eval()(randn(4, 4), "b")
    return (
        output,
        state_of(model.module),
        pickle.loads(pickle.dumps(copy.deepcopy(model.module))).state_dict(),
    )


def main():
    def ddp(model):
        return DistributedDataParallel(model, find_unused_parameters=True)

    def parallelize(model):
        return millrace.parallelize(model, parallel=STAGES)

    rank = int(os.environ["RANK"])
    without_group = ddp_script(parallelize, rank)
    early = millrace.parallelize(mlp(), train=STRICT)
    dist.init_process_group("gloo")
    expected = ddp_script(ddp, rank)
    for found in (
        without_group,
        ddp_script(parallelize, rank),
        ddp_script(lambda m: ddp(parallelize(m)), rank),
    ):
        torch.testing.assert_close(found, expected)
    with (wrapped := ddp(early)).no_sync():  # nobody reduces
        ((rank + 1) * wrapped(randn(5, 4)).sum()).backward()
    assert early[-1].bias.grad.tolist() == [5.0 * (rank + 1)] * 3
    dist.destroy_process_group()
    print("equal to DDP")


if __name__ == "__main__":
    main()
