"""Fixtures of tests/python and tests/methods."""

import contextlib
import os

import pytest

os.environ.setdefault("MILLRACE_VERIFY_PASSES", "1")


@pytest.fixture(scope="session", autouse=True)
def empty_cache(tmp_path_factory):
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("MILLRACE_CACHE", str(tmp_path_factory.mktemp("cache")))
        yield


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@contextlib.contextmanager
def one_thread():
    import torch

    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    yield
    torch.set_num_threads(threads)  # other files run in the same interpreter


@pytest.fixture
def isolated(tmp_path, monkeypatch):
    """An empty cache, one thread and a fixed seed."""
    import torch

    monkeypatch.setenv("MILLRACE_CACHE", str(tmp_path / "cache"))
    torch.manual_seed(0)
    torch.distributions.Distribution.set_default_validate_args(True)  # torch.compile turns it off
    with one_thread():
        yield
