"""What can be shown of GPU runs without a GPU: loading, defaults, TF32 and the self-test."""

import json
import os
import subprocess
import sys
from pathlib import Path

import modules_on_device
import pytest
import simulated_gpus
import torch

import millrace
from millrace import _native, _torch
from millrace._training.state import pinned_weights

HERE = Path(__file__).resolve().parent
RUN = HERE.parents[1] / "examples" / "fashion_mnist.toml"
needs_cuda_build = pytest.mark.skipif(not torch.version.cuda, reason="PyTorch was built without CUDA")


def python(*arguments, **variables):
    command = [sys.executable, *map(str, arguments)]
    return subprocess.run(command, env=os.environ | variables, capture_output=True, text=True, timeout=600)


@needs_cuda_build
@pytest.mark.parametrize("device", ["cpu", "cuda"])
def test_cuda_loads_on_demand_and_only_the_gpu_is_missing(device):
    settings = [f"--set=train.device={device}", "--set=data.name=synthetic", "--set=parallel.workers=1"]
    ran = python(
        "-m", "millrace", "train", RUN, "--dry-run", *settings, CUDA_VISIBLE_DEVICES="", LD_DEBUG="files"
    )
    assert ("libtorch_cuda.so" in ran.stderr) == (device == "cuda")
    assert ("no GPU is visible" in ran.stderr) == (device == "cuda")
    assert ran.returncode == (2 if device == "cuda" else 0)


@needs_cuda_build
@pytest.mark.parametrize("command", ["profile", "verify"])
def test_other_commands_load_cuda_in_time(command):
    settings = ["--set=train.device=cuda", "--set=data.name=synthetic"]
    ran = python("-m", "millrace", command, RUN, *settings, CUDA_VISIBLE_DEVICES="")
    assert "no GPU is visible" in ran.stderr


@needs_cuda_build
def test_a_stored_run_loads_cuda_in_time(tmp_path):
    run = tmp_path / "run"
    overrides = {"data.name": "synthetic", "train.max_steps": 1, "parallel.workers": 1}
    millrace.train(RUN, overrides=overrides, run_dir=run)
    text = (run / "config.toml").read_text().replace('device = "cpu"\n', "")
    (run / "config.toml").write_text(text.replace("[train]\n", '[train]\ndevice = "cuda"\n'))
    assert "no GPU is visible" in python("-m", "millrace", "eval", run, CUDA_VISIBLE_DEVICES="").stderr


@needs_cuda_build
def test_the_nccl_module_links_and_two_gpus_get_two_processes():
    driver = Path(os.environ["MILLRACE"]).parents[1] / "tests" / "mock_driver" / "libcuda.so.1"
    script = f"""
import ctypes, torch, millrace
from millrace._training.backend_choice import place_trainer
ctypes.CDLL(millrace.cmake_prefix_path + "/lib/libmillrace_nccl.so")
ctypes.CDLL({str(driver)!r})
def place(device, parallel=None, processes=None):
    return place_trainer(torch.nn.ReLU(), parallel, None, dict(device=device), processes, "", 1)[1:]
assert place("cuda") == place("cuda", dict(stages=2)) == (2, "nccl")
assert place("cuda", dict(stages=3)) == place("cuda", processes=1) == (1, "")
assert place("cpu") == place(torch.device("cuda:1")) == (1, "")
"""
    ran = python("-c", script)
    assert ran.returncode == 0, ran.stderr


def test_tf32_is_off_only_while_verifying():
    def settings():
        backends = torch.backends
        return [
            each.fp32_precision for each in (backends.cuda.matmul, backends.cudnn.conv, backends.cudnn.rnn)
        ]

    stored = getattr(torch.backends, "_get_fp32_precision_state", settings)  # new in PyTorch 2.16
    original = stored()
    with _torch.restoring_fp32_precision():
        torch.backends.cuda.matmul.allow_tf32 = True
        chosen = stored()
        assert _native.call_exactly(settings) == ["ieee"] * 3
        model = torch.nn.Linear(4, 2)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        with millrace.Trainer(model, optimizer, loss=torch.nn.MSELoss(), verbose=False) as trainer:
            assert trainer.verify((torch.randn(8, 4), torch.randn(8, 2)))
        assert settings() == ["tf32"] * 3
        assert stored() == chosen
    assert stored() == original


def test_modules_and_batches_on_a_device():
    simulated_gpus.run(modules_on_device.check_all)


def test_pinned_weights_keep_their_values_layout_and_views(monkeypatch):
    def pinned_bytes(size, device):
        return torch.frombuffer(bytearray(size), dtype=torch.uint8)

    def is_pinned(layer):
        return not layer.weight.untyped_storage().resizable()

    monkeypatch.setattr(pinned_weights, "_is_on_gpu", lambda tensor: True)
    monkeypatch.setattr(pinned_weights, "_pinned_bytes", pinned_bytes)
    alone, viewed = (torch.nn.Conv2d(64, 64, 3).to(memory_format=torch.channels_last) for _ in range(2))
    expected, view = 2 * alone.weight.detach(), viewed.weight.detach()
    weights = pinned_weights.PinnedWeights()
    weights.move(torch.nn.Sequential(alone, viewed))
    assert is_pinned(alone) and view.data_ptr() == viewed.weight.data_ptr()
    alone.weight.detach().mul_(2)
    weights.restore()
    assert not is_pinned(alone)
    torch.testing.assert_close(alone.weight.detach(), expected, rtol=0, atol=0, check_stride=True)


def test_the_self_test_reports_a_timing():
    ran = python("-m", "millrace", "doctor", "--self-test", "--device=cpu", "--check=speed", "--json")
    report = json.loads(ran.stdout)
    assert torch.__version__.startswith(report["system"]["pytorch"])
    assert [check["status"] for check in report["checks"]] == ["passed"], ran.stderr
    assert "eager PyTorch" in report["checks"][0]["detail"]
