"""LocalWorkers: the processes that a trainer starts on its own host."""

import math
import os
import signal
from pathlib import Path

import pytest
import torch

from millrace import Error
from millrace._training import local_workers
from millrace._training.local_workers import LocalWorkers


@pytest.fixture
def workers():
    started = LocalWorkers(3)
    yield started
    started.stop()


def child(workers, process):
    return workers._children[process][0]


def test_workers_run_no_python_and_end_with_status_0(workers):
    children = [child(workers, 1), child(workers, 2)]
    workers.send("set_float32_mode", [0, 0, 0])
    assert [Path(f"/proc/{each.pid}/exe").resolve().name for each in children] == ["millrace-torch"] * 2
    workers.stop()
    assert [each.returncode for each in children] == [0, 0]


def test_an_ended_process_is_named(workers):
    child(workers, 2).kill()
    child(workers, 2).wait()
    with pytest.raises(Error, match="process 2 has ended with status -9"):
        workers.send("set_float32_mode", [0, 0, 0])
    workers.kill([2])
    workers.send("set_float32_mode", [0, 0, 0])


def test_a_frozen_process_is_killed_where_losses_are_tolerated(workers):
    workers.kill([2])
    os.kill(child(workers, 1).pid, signal.SIGSTOP)
    workers.tolerate_losses(1)
    workers.send("step", [torch.zeros(1 << 20), torch.zeros(1 << 20)], [])
    assert child(workers, 1).wait(60) == -signal.SIGKILL


@pytest.mark.parametrize(
    "tensor",
    [
        torch.arange(24.0).view(1, 2, 3, 4).contiguous(memory_format=torch.channels_last),
        torch.arange(24).view(4, 6).t()[::2],
        torch.ones(1, dtype=torch.bfloat16).expand(3, 2),
        torch.tensor(True),
        torch.empty(0, 3),
    ],
)
def test_a_tensor_is_sent_without_gaps_in_its_own_order(tensor):
    described = local_workers._encoded(tensor, [])
    received = torch.empty_strided(described["shape"], described["strides"], dtype=tensor.dtype)
    sent = torch.tensor(list(local_workers._bytes_of(tensor)), dtype=torch.uint8)
    received.as_strided([tensor.numel()], [1]).view(torch.uint8).copy_(sent)
    assert received.equal(tensor)
    assert received.stride() == tensor.clone().stride()


def test_a_number_that_json_lacks_is_sent_as_text():
    assert local_workers._encoded([-math.inf, {"lr": 0.5}], []) == ["-inf", {"lr": 0.5}]
