"""The installed Python package and its command."""

import importlib.metadata
import json
import os
import pickle
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest
from checkpoint_files import digest

import millrace

ROOT = Path(__file__).parents[2]
CONFIG = "tests/processes/run.toml"
COMMAND = Path(sys.executable).parent / "millrace"


@pytest.fixture(autouse=True)
def in_temporary_folder(tmp_path, tmp_path_factory, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("tests").symlink_to(ROOT / "tests")  # the configuration names its cluster file from the root
    monkeypatch.setenv("MILLRACE_CACHE", str(tmp_path_factory.getbasetemp() / "cache"))


def python(code, **environment):
    command = [sys.executable, "-c", code]
    return subprocess.run(command, env=os.environ | environment, capture_output=True, text=True, timeout=120)


def weights(run_dir):
    checkpoints = Path(run_dir) / "checkpoints"
    return digest(checkpoints / (checkpoints / "latest").read_text().strip())


def test_versions_agree():
    printed = subprocess.run([COMMAND, "--version"], capture_output=True, text=True, check=True).stdout
    assert millrace.__version__ == importlib.metadata.version("millrace") == printed.split()[-1]
    minor = ".".join(importlib.metadata.version("torch").split(".")[:2])
    required = [line for line in importlib.metadata.requires("millrace") if "extra" not in line]
    assert required == [f"torch=={minor}.*", "numpy", "safetensors"]


def test_cmake_prefix_path_holds_the_package():
    assert (Path(millrace.cmake_prefix_path) / "lib/cmake/millrace/millrace-config.cmake").is_file()


@pytest.mark.parametrize("words", [["--help"], ["train", "--help"], ["list"]])
def test_planning_commands_load_no_libtorch(words):
    done = subprocess.run(
        [COMMAND, *words], env=os.environ | {"LD_DEBUG": "files"}, capture_output=True, text=True, check=True
    )
    assert "libmillrace_core.so" in done.stderr
    assert "libtorch" not in done.stderr


def test_another_pytorch_is_an_import_error(tmp_path):
    (tmp_path / "torch").mkdir()
    (tmp_path / "torch/__init__.py").touch()
    (tmp_path / "torch/version.py").write_text("__version__ = '2.1.2+cpu'\n")
    message = python("import millrace", PYTHONPATH=str(tmp_path)).stderr.splitlines()[-1]
    assert message.startswith("ImportError: millrace")
    assert "PyTorch 2.1.2+cpu" in message
    assert "--no-build-isolation" in message
    environment = os.environ | {"PYTHONPATH": str(tmp_path)}
    done = subprocess.run([COMMAND, "list"], env=environment, capture_output=True, text=True, timeout=60)
    assert (done.returncode, f"ImportError: {done.stderr}") == (1, f"{message}\n")


def test_one_and_two_processes_end_with_the_commands_weights():
    subprocess.run([COMMAND, "train", CONFIG, "--run-dir", "command", "--set", "train.lr=0.02"], check=True)
    for processes in (None, 2):
        folder = f"a run of {processes}"
        done = millrace.train(CONFIG, overrides={"train.lr": 0.02}, processes=processes, run_dir=folder)
        assert (done["run_dir"], done["interrupted"]) == (folder, False)
        assert weights(folder) == weights("command")
        ranks = json.loads(Path(folder, "trace.json").read_text())["ranks"]
        assert len({rank["process"] for rank in ranks}) == (processes or 1)


def test_pytorch_keeps_its_threads():
    import torch

    torch.set_num_threads(2)
    millrace.train(CONFIG)
    assert torch.get_num_threads() == 2


@pytest.mark.parametrize("processes", [None, 2])
def test_bad_input_raises_with_its_fields(processes):
    with pytest.raises(millrace.Error, match="easgd") as raised:
        millrace.train(CONFIG, overrides={"parallel.rule": "easdg"}, processes=processes)
    copy = pickle.loads(pickle.dumps(raised.value))
    assert (copy.code, copy.key) == ("invalid-argument", "parallel.rule")
    with pytest.raises(millrace.Error) as raised:
        millrace.train(Path("-missing.toml").absolute(), processes=processes)
    assert (raised.value.code, raised.value.file) == ("bad-file", str(Path("-missing.toml").absolute()))


SIGNALS = [(None, signal.SIGINT, 42), (2, signal.SIGTERM, 143), (None, signal.SIGHUP, 143)]
if os.environ.get("MILLRACE_FULL") == "1":
    SIGNALS += [(2, signal.SIGINT, 42), (None, signal.SIGTERM, 143), (2, signal.SIGHUP, 143)]


@pytest.mark.parametrize(("processes", "number", "status"), SIGNALS)
def test_a_signal_saves_and_raises(processes, number, status):
    code = f"""
import signal, millrace
signal.signal(signal.SIGINT, signal.default_int_handler)
signal.signal(signal.SIGHUP, signal.SIG_DFL)
try:
    millrace.train({CONFIG!r}, overrides={{"train.epochs": 10**6}}, processes={processes}, run_dir="run")
except KeyboardInterrupt:
    raise SystemExit(42)
"""
    with subprocess.Popen([sys.executable, "-c", code], stdout=subprocess.DEVNULL) as child:
        try:
            deadline = time.monotonic() + 120
            while not Path("run/checkpoints/latest").exists():
                assert child.poll() is None and time.monotonic() < deadline
                time.sleep(0.05)
            child.send_signal(number)
            assert child.wait(60) == status
        finally:
            child.kill()
    done = json.loads(Path("run/metrics.jsonl").read_text().splitlines()[-1])
    assert done["interrupted"]
    assert Path("run/checkpoints/latest").read_text().strip() == f"step-{done['steps']:08}"
