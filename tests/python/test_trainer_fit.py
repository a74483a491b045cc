"""Trainer.fit: its data, its interruptions and its run folder."""

import json
import os
import signal
import subprocess
import threading
import traceback

import pytest
import torch
from safetensors.torch import load_file, save_file
from torch.nn import functional as F
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset, TensorDataset
from training import (
    DATA_PARALLEL,
    TWO_BY_TWO,
    TWO_STAGES,
    assert_same_weights,
    mlp,
    points,
    sgd,
    train_eagerly,
)

import millrace

DATA = TensorDataset(*points(37))


class Unsized(IterableDataset):
    def __init__(self, fail_at=None):
        self.fail_at = fail_at

    def __iter__(self):
        for index in range(len(DATA)):
            if index == self.fail_at:
                raise OSError("the disk is gone")
            yield DATA[index]


def trainer_of(model, optimizer=None, **options):
    return millrace.Trainer(model, optimizer or sgd(model), loss=F.cross_entropy, **options)


def command(*arguments):
    done = subprocess.run(
        [os.environ["MILLRACE"], *arguments, "--json"], capture_output=True, text=True, timeout=120
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return json.loads(done.stdout.splitlines()[-1] if arguments[0] == "train" else done.stdout)


@pytest.mark.parametrize(
    ("data", "options"),
    [(lambda: DataLoader(DATA, 8, num_workers=2), {}), (Unsized, {"batch_size": 8})],
    ids=["loader", "stream"],
)
def test_fit_follows_eager_pytorch(data, options):
    model, expected = mlp(), mlp()
    optimizer = sgd(expected)
    scheduler = torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.1, total_steps=10)
    losses = train_eagerly(expected, optimizer, F.cross_entropy, list(DataLoader(DATA, 8)) * 2, scheduler)
    optimizer, events = sgd(model), []
    scheduler = torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.1, total_steps=10)
    with trainer_of(
        model, optimizer, lr_scheduler=scheduler, parallel=TWO_BY_TWO, callbacks=[events.append]
    ) as trainer:
        done = trainer.fit(data(), DATA, epochs=2, **options)
    assert [event.loss for event in events] == pytest.approx(losses, abs=1e-10)
    assert_same_weights(model, expected)
    x, y = DATA.tensors
    assert (done.steps, done.samples) == (10, 74)
    assert done.accuracy == (model(x).argmax(1) == y).sum().item() / 37


@pytest.mark.parametrize(
    "options",
    [
        {"parallel": {"workers": 2, "stages": 2, "schedule": "pipedream"}},
        {"parallel": {"workers": 3, "replicas": [2, 1], "schedule": "pipedream"}},
        {"parallel": {"workers": 5, "replicas": [3, 2], "schedule": "pipedream", "policy": "latest"}},
        {"parallel": DATA_PARALLEL | {"rule": "easgd"}},
        {"parallel": DATA_PARALLEL | {"rule": "asgd", "deal": "on-demand"}},
        {"parallel": DATA_PARALLEL | {"rule": "asgd", "deal": "on-demand"}, "processes": 2},
    ],
    ids=str,
)
@pytest.mark.parametrize("data", [Unsized(), DATA], ids=["stream", "indexed"])
def test_every_sample_is_used_once_per_epoch(data, options):
    """At a learning rate of 0, an epoch's losses add up to that of the data."""
    if (
        data is DATA
        and ("processes" in options or "rule" in options["parallel"])
        and os.environ.get("MILLRACE_FULL") != "1"
    ):
        pytest.skip("runs with --full")
    model, events = mlp(), []
    optimizer = torch.optim.SGD(model.parameters(), lr=0.0)
    total = F.cross_entropy(model(DATA.tensors[0]), DATA.tensors[1], reduction="sum").item()
    with trainer_of(model, optimizer, callbacks=[events.append], **options) as trainer:
        trainer.fit(data, epochs=2, batch_size=6)
    for epoch in range(2):
        own = [event for event in events if event.epoch == epoch]
        assert [event.samples for event in own] == [6] * 6 + [1]
        assert sum(event.loss * event.samples for event in own) == pytest.approx(total, abs=1e-9)


def test_exception_in_the_data_has_its_traceback_and_loses_nothing():
    model, expected = mlp(), mlp()
    with (
        pytest.raises(OSError, match="the disk is gone") as raised,
        trainer_of(model, parallel=TWO_STAGES) as trainer,
    ):
        trainer.fit(Unsized(fail_at=30), batch_size=4)
    assert "__iter__" in [frame.name for frame in traceback.extract_tb(raised.value.__traceback__)]
    resumed = mlp()
    with trainer_of(resumed, parallel=DATA_PARALLEL, resume=trainer.run_dir) as trainer:
        trainer.fit(Unsized(), batch_size=4)
    train_eagerly(expected, sgd(expected), F.cross_entropy, DataLoader(DATA, 4))
    assert_same_weights(resumed, expected)
    assert not torch.equal(model[0].weight, mlp()[0].weight)


@pytest.mark.parametrize("error", [OSError, KeyboardInterrupt])
@pytest.mark.parametrize("parallel", [{"workers": 1}, TWO_STAGES])
def test_every_batch_before_an_exception_in_the_data_is_trained(parallel, error):
    batches = list(DataLoader(DATA, 4))[:6]

    def failing():
        yield from batches
        raise error

    model, expected = mlp(), mlp()
    with pytest.raises(error), trainer_of(model, parallel=parallel) as trainer:
        trainer.fit(failing())
    train_eagerly(expected, sgd(expected), F.cross_entropy, batches)
    assert_same_weights(model, expected)


def test_an_exception_in_the_data_is_raised_although_a_callback_stops_before_it():
    has_failed = threading.Event()

    def failing():
        yield from list(DataLoader(DATA, 4))[:2]
        has_failed.set()
        raise OSError("the disk is gone")

    def stop(event):
        if has_failed.is_set():
            trainer.stop()

    with pytest.raises(OSError, match="the disk is gone"), trainer_of(mlp(), callbacks=[stop]) as trainer:
        trainer.fit(failing())


def test_ctrl_c_saves_and_the_resumed_run_ends_as_an_unbroken_one():
    def run(**options):
        model = mlp()
        optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
        scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
        with trainer_of(model, optimizer, lr_scheduler=scheduler, parallel=TWO_STAGES, **options) as trainer:
            done = trainer.fit(DATA, epochs=3, batch_size=2)
        return model, done.steps

    def interrupt(event):
        if event.step == 22:
            signal.raise_signal(signal.SIGINT)

    with pytest.raises(KeyboardInterrupt):
        run(run_dir="stopped", callbacks=[interrupt])
    resumed, steps = run(resume="stopped")
    assert 0 < steps <= 57 - 22
    assert_same_weights(resumed, run()[0])


class Resumable(torch.utils.data.IterableDataset):
    def __init__(self):
        self.next, self.read = 0, []

    def __iter__(self):
        while self.next < len(DATA):
            self.read.append(self.next)
            self.next += 1
            yield DATA[self.next - 1]
        self.next = 0

    def state_dict(self):
        return {"next": self.next}

    def load_state_dict(self, state):
        self.next = state["next"]


def fit_until(steps, data, seed=0, fit=None, **options):
    model = mlp()
    torch.manual_seed(seed)
    with trainer_of(model, parallel=TWO_STAGES, train={"max_steps": steps}, **options) as trainer:
        trainer.fit(data, epochs=3, **fit or {})
    return model


@pytest.mark.parametrize("stop", [4, 10, 13])  # ten batches per epoch
def test_a_shuffling_loader_resumes_in_its_order(stop):
    loader = DataLoader(DATA, 4, shuffle=True)
    fit_until(stop, loader, run_dir="run", resume="auto")
    assert_same_weights(fit_until(25, loader, seed=1, run_dir="run", resume="auto"), fit_until(25, loader))


def test_a_stream_resumes_from_its_state_dict_and_its_id_is_compared():
    fit = {"batch_size": 4, "data_id": "v1"}
    fit_until(5, Resumable(), fit=fit, run_dir="run")
    with pytest.raises(millrace.Error, match="data_id `v1`, and this run has `v2`"):
        fit_until(12, Resumable(), fit=fit | {"data_id": "v2"}, resume="run")
    stream = Resumable()
    assert_same_weights(fit_until(12, stream, fit=fit, resume="run"), fit_until(12, Resumable(), fit=fit))
    assert stream.read[:5] == [0, 1, 2, 3, 20]  # the example batch, and then where it was


class Heads(torch.nn.Module):
    def __init__(self, count):
        super().__init__()
        self.first, self.second, self.count = torch.nn.Linear(8, 8), torch.nn.Linear(8, 3), count

    def forward(self, x):
        return self.second(self.first(x).view(x.shape[0], self.count, -1).softmax(-1).flatten(1))


def test_a_resume_lists_a_changed_computation(tmp_path):
    data = TensorDataset(torch.randn(16, 8), torch.randint(3, (16,)))
    for epochs, heads, is_listed in [(1, 2, False), (2, 2, False), (3, 4, True)]:
        with trainer_of(Heads(heads), parallel={"workers": 1}, run_dir="run", resume="auto") as trainer:
            trainer.fit(data, epochs=epochs, batch_size=8)
        assert ("graph.operators" in (tmp_path / "run/metrics.jsonl").read_text()) == is_listed


def test_wrong_data_is_rejected():
    model = mlp()
    with trainer_of(model, parallel={"workers": 1}) as trainer:
        with pytest.raises(millrace.Error, match="DistributedSampler"):
            trainer.fit(DataLoader(DATA, 4, sampler=DistributedSampler(DATA, 2, 0)))
        with pytest.raises(millrace.Error, match="no batch"):
            trainer.fit([])
        with pytest.raises(millrace.Error, match="only once"):
            trainer.fit(iter(DataLoader(DATA, 8)), epochs=2)


def test_commands_read_the_run_folder(tmp_path, capsys):
    model = mlp()
    model[0].requires_grad_(False)
    with trainer_of(model, parallel=TWO_STAGES, run_dir="run") as trainer:
        trainer.fit(DATA, DATA, batch_size=8)
    assert "step 5/5" in capsys.readouterr().out
    assert list((tmp_path / "run").glob("events.out.tfevents.*")) and (tmp_path / "run/report.html").exists()
    command("export", "run", "--out", "weights.safetensors")
    exported = mlp()
    exported.load_state_dict(load_file("weights.safetensors"), strict=True)
    assert_same_weights(exported, model, 0)
    save_file({"input": DATA.tensors[0]}, "inputs.safetensors")
    answers = command("predict", "run", "inputs.safetensors")["predictions"]
    assert [answer["class"] for answer in answers] == model(DATA.tensors[0]).argmax(1).tolist()


def test_init_weights_allows_a_new_head_and_warns():
    source = mlp()
    source[4] = torch.nn.Linear(8, 5).double()
    torch.nn.init.constant_(source[0].weight, 0.25)
    save_file(source.state_dict(), "source.safetensors")
    model = mlp()
    with (
        pytest.warns(UserWarning, match=r"4 of 6 .* newly initialized: 4.weight \(another shape\), 4.bias"),
        trainer_of(model, parallel=TWO_STAGES, train={"init_weights": "source.safetensors"}) as trainer,
    ):
        trainer.plan(points(4))
        state = trainer.state_dict()
    assert torch.equal(state["0.weight"], source[0].weight) and torch.equal(
        state["4.weight"], mlp()[4].weight
    )


@pytest.mark.parametrize(
    "parallel", ['schedule = "zb-h1"\nmicrobatches = 2', 'schedule = "pipedream"\npolicy = "latest"']
)
def test_converted_folder_trains_without_python(tmp_path, parallel):
    torch.manual_seed(0)
    layers = [torch.nn.Conv2d(1, 4, 3), torch.nn.BatchNorm2d(4), torch.nn.ReLU(), torch.nn.Flatten()]
    model = torch.nn.Sequential(*layers, torch.nn.Dropout(0.1), torch.nn.Linear(4 * 36, 10)).double()
    example = (torch.randn(4, 1, 8, 8, dtype=torch.float64), torch.arange(4))
    millrace.convert(model, example, "folder", loss=F.cross_entropy)
    (tmp_path / "run.toml").write_text(
        '[model]\npath = "folder"\n[data]\nname = "synthetic"\nheight = 8\nwidth = 8\nsamples = 512\n'
        f"[train]\nbatch = 16\n[parallel]\nworkers = 2\nstages = 2\n{parallel}\n"
    )
    assert command("verify", "run.toml")["equal"]
    accuracy = command("train", "run.toml", "--run-dir", "run")["accuracy"]
    assert accuracy > 0.9 and command("eval", "run")["accuracy"] == accuracy
    command("export", "run")
    model.load_state_dict(load_file("run/model.safetensors"), strict=True)
    assert model[1].num_batches_tracked >= 32
