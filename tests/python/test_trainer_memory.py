"""Where a trainer's memory is: the model's idle weights, and the pages of steady steps."""

import copy
import ctypes
import resource
from pathlib import Path

import pytest
import torch
from torch import nn
from torch.nn import functional as F
from training import assert_same_weights, train_eagerly

import millrace
from millrace._training import run, single_steps
from millrace._training.backends import backend

ONE = {"parallel": {"workers": 1, "microbatches": 1}, "verbose": False}
BATCHES = [(torch.arange(4) + 1000 * step, torch.arange(4) % 3) for step in range(3)]


def large_model():
    torch.manual_seed(0)
    return nn.Sequential(nn.Embedding(1 << 16, 24), nn.Linear(24, 3)).double()


def optimizer_of(model):
    return torch.optim.SGD(model.parameters(), 0.1, momentum=0.9)


def mapped_file(tensor):
    for line in Path("/proc/self/maps").read_text().splitlines():
        begin, end = (int(address, 16) for address in line.split()[0].split("-"))
        if begin <= tensor.data_ptr() < end:
            return line.partition(" /")[2]
    return ""


def test_idle_weights_are_in_a_file_and_behave_like_others():
    model, expected = large_model(), large_model()
    optimizer = optimizer_of(model)
    with millrace.Trainer(model, optimizer, loss=F.cross_entropy, **ONE) as trainer:
        trainer.plan(BATCHES[0])
        assert mapped_file(model[0].weight).endswith("(deleted)")
        for each in (model, expected):
            each[0].weight.data[1000] = 2
        for batch in BATCHES[:2]:
            trainer.step(batch)
    train_eagerly(model, optimizer, F.cross_entropy, BATCHES[2:])
    train_eagerly(expected, optimizer_of(expected), F.cross_entropy, BATCHES)
    assert_same_weights(copy.deepcopy(model), expected)


@pytest.mark.parametrize("obstacle", ["view", "shared memory", "no cache folder"])
def test_weights_that_cannot_move_stay_in_place(obstacle, tmp_path, monkeypatch):
    model, expected = large_model(), large_model()
    weight = model[0].weight.detach() if obstacle == "view" else model[0].weight
    if obstacle == "shared memory":
        model.share_memory()
    elif obstacle == "no cache folder":
        (tmp_path / "file").touch()
        monkeypatch.setenv("MILLRACE_CACHE", str(tmp_path / "file"))
    address = weight.data_ptr()
    with millrace.Trainer(model, optimizer_of(model), loss=F.cross_entropy, **ONE) as trainer:
        trainer.step(BATCHES[0])
    train_eagerly(expected, optimizer_of(expected), F.cross_entropy, BATCHES[:1])
    assert model[0].weight.data_ptr() == address
    torch.testing.assert_close(weight, expected[0].weight)


@pytest.fixture
def small_pages():
    """Huge pages would hide most faults."""
    prctl, set_disabled, get_disabled = ctypes.CDLL(None).prctl, 41, 42
    before = prctl(get_disabled, 0, 0, 0, 0)
    prctl(set_disabled, 1, 0, 0, 0)
    yield
    prctl(set_disabled, before, 0, 0, 0)


def test_smaller_batches_of_any_size_reuse_the_pages_of_the_largest(small_pages):
    """Each activation has more than the 32 MiB above which glibc maps new pages."""
    model = nn.Sequential(nn.Linear(2, 4096), nn.ReLU(), nn.Linear(4096, 2))
    with millrace.Trainer(model, optimizer_of(model), loss=F.cross_entropy, **ONE) as trainer:
        faults = []
        for rows in (4, 2500, 2100, 2433, 2217):
            before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
            trainer.step((torch.randn(rows, 2), torch.arange(rows) % 2))
            faults.append(resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before)
    assert sum(faults[2:]) < 2000  # one activation has 8400 pages


class Mixer(nn.Module):
    def __init__(self, norm):
        super().__init__()
        self.norm, self.up, self.down = norm(32), nn.Linear(32, 128), nn.Linear(128, 32)

    def forward(self, x):
        return x + self.down(F.gelu(self.up(self.norm(x))))


@pytest.mark.parametrize("norm", [nn.LayerNorm, nn.RMSNorm])
def test_a_block_saves_neither_its_norm_nor_its_activation(norm):
    def saved_per_row(kernels):
        torch.manual_seed(0)
        model = nn.Sequential(*(Mixer(norm) for _ in range(3)), nn.Linear(32, 32))
        expected, batches = copy.deepcopy(model), [tuple(torch.randn(2, 4, 64, 32))] * 3
        options = ONE | {"train": {"kernels": kernels}}
        with millrace.Trainer(model, optimizer_of(model), loss=F.mse_loss, **options) as trainer:
            plan = trainer.plan(batches[0]).to_dict()
            for batch in batches:
                trainer.step(batch)
        train_eagerly(expected, optimizer_of(expected), F.mse_loss, batches)
        assert_same_weights(model, expected, 1e-5)
        return plan["memory"][0]["stash_bytes"] / (3 * 4 * 64 * 4)

    assert saved_per_row("libtorch") - saved_per_row("auto") == pytest.approx(32 + 128, abs=1)


def test_the_scripts_threads_end_after_they_have_copied_the_batch(monkeypatch):
    events, model, copy_batch = [], nn.Linear(4, 3), single_steps.copy_batch
    monkeypatch.setattr(backend, "_LONG_STEP_S", 0)
    monkeypatch.setattr(single_steps, "copy_batch", lambda batch: events.append("copy") or copy_batch(batch))
    with millrace.Trainer(model, optimizer_of(model), loss=F.cross_entropy, **ONE) as trainer:
        monkeypatch.setattr(backend, "end_own_team", lambda: events.append(run.run_of(model).position.step))
        trainer.step((torch.randn(4, 4), torch.arange(4) % 3))
    assert events == [0, "copy", 0, 1]  # the first is for the profile
