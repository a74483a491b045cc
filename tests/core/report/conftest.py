"""Tests of what a real run leaves in its folder."""

import os
import subprocess
from pathlib import Path

import pytest

CONFIG = """
[model]
name = "mlp"
depth = 4
width = 8
[data]
name = "synthetic"
samples = 800
test_samples = 8
height = 4
width = 4
[parallel]
workers = 4
stages = 4
[train]
epochs = 1
batch = 8
lr = 0.001
"""


@pytest.fixture(autouse=True)
def in_temporary_folder(tmp_path, tmp_path_factory, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("MILLRACE_CACHE", str(tmp_path_factory.getbasetemp() / "cache"))
    Path("run.toml").write_text(CONFIG)


@pytest.fixture
def millrace():
    """Runs the program with these arguments and returns its standard output."""

    def run(*arguments, settings=()):
        command = [os.environ["MILLRACE"], *arguments, *(f"--set={setting}" for setting in settings)]
        return subprocess.run(command, check=True, timeout=600, stdout=subprocess.PIPE, text=True).stdout

    return run
