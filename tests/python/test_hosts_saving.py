"""Saving and resuming a model whose weights are on workers, and the cache folder that this needs."""

import os
import tempfile
import warnings
from pathlib import Path

import pytest
import torch
from hosting import HOSTS, LanguageModel, assert_same_on_hosts, cluster, remote_devices, train_step  # noqa: F401
from parallelizing import assert_same_script
from training import only_with_full

import millrace
from millrace import _native
from millrace._convert import cache
from millrace._system import cache_folder
from millrace._tensors import mapped

pytestmark = pytest.mark.usefixtures("isolated", "cluster")

WIDTH = 96  # its matrices are large enough for files


def adamw(model):
    return torch.optim.AdamW(model.parameters(), 1e-3, eps=1e-3)


@pytest.mark.parametrize("fault", ["unwritable", "no disk at all", "small", "tmpfs"])
def test_a_bad_cache_folder_is_reported_before_training_and_loses_nothing(fault, monkeypatch, request):
    Path("file").touch()
    message = {"small": "has only 1.* free", "tmpfs": "is in memory"}.get(fault, "cannot be written")
    if fault == "small":
        monkeypatch.setattr(_native, "writable_bytes", lambda _: 1000)
    elif fault == "tmpfs":
        request.addfinalizer((folder := tempfile.TemporaryDirectory(dir="/dev/shm")).cleanup)
        monkeypatch.setenv("MILLRACE_CACHE", folder.name)
    else:
        monkeypatch.setenv("MILLRACE_CACHE", str(Path("file/cache").absolute()))
    for module in (mapped, cache_folder) if fault == "no disk at all" else ():
        monkeypatch.setattr(module, "spare_folders", list)

    def script(wrap):
        optimizer = adamw(model := wrap(LanguageModel(3, WIDTH)))
        optimizer.register_step_pre_hook(lambda *_: told.append(len(caught)))
        train_step(model, optimizer)
        torch.save([model.state_dict(), optimizer.state_dict()["state"]], "state.pt")
        yield torch.load("state.pt")

    told = []
    with pytest.warns(UserWarning, match=f"{message}.*MILLRACE_CACHE") as caught:
        assert_same_on_hosts(script)
    assert told[0] == 0 < told[1]


@pytest.mark.parametrize("mmap", [False, True])
def test_loaded_state_leaves_the_scripts_memory_and_its_file(mmap):
    def script(wrap):
        optimizer = adamw(model := LanguageModel(3, WIDTH))
        train_step(model, optimizer)
        torch.save(optimizer.state_dict(), "last.pt")
        optimizer = adamw(wrap(model))
        is_placed = bool(remote_devices(model.parameters()))
        for _ in range(2):  # before and after the weights are sent
            optimizer.load_state_dict(torch.load("last.pt", mmap=mmap and is_placed))
            for weight, state in optimizer.state.items():
                assert remote_devices([state["exp_avg"]]) == remote_devices([weight])
                if remote_devices([weight]) and weight.dim() > 1:
                    assert (kept := state["exp_avg"].held.copy) is None or mapped.is_in_file(kept)
            assert str(Path("last.pt").resolve()) not in Path("/proc/self/maps").read_text()
            train_step(model, optimizer)
            torch.save(optimizer.state_dict(), "last.pt")
        yield torch.load("last.pt")["state"]

    assert_same_on_hosts(script)


@only_with_full
def test_an_optimizer_follows_its_model_to_new_workers():
    def script(wrap):
        optimizer = adamw(model := LanguageModel(3))
        for _ in range(3):
            yield train_step(wrap(model), optimizer)

    assert_same_script(script, None, hosts=HOSTS[:2])


def test_an_optimizer_that_fetches_the_weights_is_reported():
    class InNumPy(torch.optim.SGD):
        def step(self):
            for each in self.param_groups[0]["params"]:
                each.data.copy_(torch.tensor(each.data.numpy() - 0.1 * each.grad.numpy()))

    model = millrace.parallelize(LanguageModel(3, WIDTH), hosts=HOSTS, verbose=False)
    for kind, count in ((InNumPy, 1), (torch.optim.AdamW, 0), (torch.optim.Adafactor, 0)):
        optimizer = kind(model.parameters())
        with warnings.catch_warnings(record=True, action="always") as caught:
            for _ in range(3):
                train_step(model, optimizer)
        assert sum(f"update of {kind.__name__}" in str(each.message) for each in caught) == count
    millrace.release(model)


def test_conversions_count_towards_the_limit(monkeypatch):
    names = [cache.digest(index) for index in range(4)]
    for index, name in enumerate(names[:3]):
        cache.store(name, {"text": 1000 * "x"})
        os.utime(file := cache._folder() / f"{name}.json", (file.stat().st_mtime - 100 + index,) * 2)
    assert cache.load(names[0])
    monkeypatch.setenv("MILLRACE_CACHE_BYTES", "2.5e3")
    cache_folder.trim_once.cache_clear()  # as in a new process
    cache.store(names[3], {"text": ""})
    assert [bool(cache.load(name)) for name in names] == [True, False, True, True]
    monkeypatch.setenv("MILLRACE_CACHE_BYTES", "lots")
    with pytest.raises(millrace.Error, match="MILLRACE_CACHE_BYTES: expected a number"):
        millrace.parallelize(LanguageModel())
