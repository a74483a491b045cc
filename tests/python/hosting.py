"""Models and fixtures for tests whose weights are on worker processes of this machine."""

import contextlib
import os
import signal
import socket
import struct
from pathlib import Path

import pytest
import torch
from parallelizing import assert_same_script
from torch import nn
from torch.nn import functional as F

import millrace
from millrace._parallel.routing.attachment import attachment_of
from millrace._remote.handle import Handle

HOSTS = ["localhost"] * 3
VOCABULARY, WIDTH = 23, 8


class Block(nn.Module):
    def __init__(self, width, dropout):
        super().__init__()
        self.norm, self.up, self.down = (
            nn.LayerNorm(width),
            nn.Linear(width, 2 * width),
            nn.Linear(2 * width, width),
        )
        self.dropout = nn.Dropout(dropout)

    def forward(self, x):
        hidden = self.norm(x)
        mixed = F.scaled_dot_product_attention(*[hidden.unsqueeze(1)] * 3, is_causal=True).squeeze(1)
        return x + self.dropout(self.down(F.gelu(self.up(mixed))))


class Adapted(nn.Module):
    """A frozen linear layer with a low-rank adapter."""

    def __init__(self, base):
        super().__init__()
        self.base = base
        self.a, self.b = (
            nn.Linear(base.in_features, 2, bias=False),
            nn.Linear(2, base.out_features, bias=False),
        )
        self.to(base.weight.dtype)

    def forward(self, x):
        return self.base(x) + self.b(self.a(x))


class LanguageModel(nn.Module):
    """Tied ends around blocks. `run_block` may replace the call of a block."""

    def __init__(self, blocks=6, width=WIDTH, dropout=0.0, run_block=None):
        super().__init__()
        self.embedding = nn.Embedding(VOCABULARY, width)
        self.blocks = nn.ModuleList(Block(width, dropout) for _ in range(blocks))
        self.norm, self.head = nn.LayerNorm(width), nn.Linear(width, VOCABULARY, bias=False)
        self.head.weight = self.embedding.weight
        self.run_block = run_block
        self.double()

    def forward(self, tokens):
        hidden = self.embedding(tokens)
        for block in self.blocks:
            hidden = self.run_block(block, hidden) if self.run_block else block(hidden)
        logits = self.head(self.norm(hidden))
        return F.cross_entropy(logits[:, :-1].flatten(0, 1), tokens[:, 1:].flatten()), logits


def with_adapters(model):
    model.requires_grad_(False)
    for block in model.blocks:
        block.up = Adapted(block.up)
    return model


def tokens(samples=8, length=5):
    return torch.randint(VOCABULARY, (samples, length))


def train_step(model, optimizer, batch=None):
    optimizer.zero_grad()
    loss = model(tokens() if batch is None else batch)[0]
    loss.backward()
    optimizer.step()
    return loss


def cluster_of(model):
    return attachment_of(model).runtime.workers.placement.cluster


def remote_devices(tensors):
    return {each.held.device for each in tensors if isinstance(each, Handle) and each.held.device.link}


@pytest.fixture(scope="module")
def cluster():
    """Keeps the workers of HOSTS for all tests of a module."""
    keeper = millrace.parallelize(nn.Linear(1, 1), hosts=HOSTS, verbose=False)
    yield cluster_of(keeper)
    millrace.release(keeper)


def assert_same_on_hosts(script, parallel=None, **options):
    return assert_same_script(script, parallel, hosts=HOSTS, **options)


def worker_processes():
    """The ids of this process's descendants that are workers."""
    parents = {}
    for folder in Path("/proc").glob("[0-9]*"):
        try:
            fields = (folder / "stat").read_text().rpartition(")")[2].split()
            parents[int(folder.name)] = int(fields[1]), (folder / "cmdline").read_text()
        except OSError:
            continue

    def descends(process):
        return process == os.getpid() or (process in parents and descends(parents[process][0]))

    return sorted(
        each
        for each, (_, line) in parents.items()
        if descends(each) and line.split("\0")[1:2] == ["internal-worker"]
    )


def kill_worker(index=0):
    os.kill(worker_processes()[index], signal.SIGKILL)


class Traffic:
    """Counts the script's waits, the bytes of its commands and replies, and those of tensors among them."""

    def __init__(self, cluster, monkeypatch):
        self.waits = self.bytes = self.tensor_bytes = 0
        job, reply = cluster.job, cluster.reply

        def counted_reply(link):
            found = reply(link)
            self.waits, self.bytes = self.waits + 1, self.bytes + found.payload.numel()
            self.tensor_bytes += found.payload.numel()
            return found

        class CountedJob:
            @staticmethod
            def send(process, message):
                self.bytes += len(message)
                self.tensor_bytes += len(message) - 4 - int.from_bytes(message[:4], "little")
                job.send(process, message)

        monkeypatch.setattr(cluster, "reply", counted_reply)
        for link in cluster.links:
            monkeypatch.setattr(link, "_job", CountedJob)


def socket_bytes():
    """What this process's open TCP connections have sent and received, which includes the pipeline's."""
    total = 0
    for path in Path("/proc/self/fd").iterdir():
        with contextlib.suppress(OSError):
            if path.is_socket():
                with socket.fromfd(int(path.name), socket.AF_INET, socket.SOCK_STREAM) as connection:
                    info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 136)
                total += sum(struct.unpack_from("QQ", info, 120))  # tcpi_bytes_acked, tcpi_bytes_received
    return total
