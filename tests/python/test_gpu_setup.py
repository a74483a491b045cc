"""What can be shown of GPU runs without a GPU: loading, defaults, TF32 and the self-test."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
import torch

import millrace
from millrace import _native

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
def test_the_nccl_module_links_and_two_gpus_get_two_processes():
    driver = Path(os.environ["MILLRACE"]).parents[1] / "tests" / "mock_driver" / "libcuda.so.1"
    script = f"""
import ctypes, torch, millrace
from millrace._placement import place_trainer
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

    original = torch.backends._get_fp32_precision_state()
    try:
        torch.backends.cuda.matmul.allow_tf32 = True
        chosen = torch.backends._get_fp32_precision_state()
        assert _native.call_exactly(settings) == ["ieee"] * 3
        model = torch.nn.Linear(4, 2)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        with millrace.Trainer(model, optimizer, loss=torch.nn.MSELoss(), verbose=False) as trainer:
            assert trainer.verify((torch.randn(8, 4), torch.randn(8, 2)))
        assert settings() == ["tf32"] * 3
        assert torch.backends._get_fp32_precision_state() == chosen
    finally:
        torch.backends._set_fp32_precision_state(original)


def test_modules_and_batches_on_a_device():
    ran = python(HERE / "modules_on_device.py")
    assert ran.returncode == 0, ran.stderr


def test_the_self_test_reports_a_timing():
    ran = python("-m", "millrace", "doctor", "--self-test", "--device=cpu", "--check=speed", "--json")
    report = json.loads(ran.stdout)
    assert torch.__version__.startswith(report["system"]["pytorch"])
    assert [check["status"] for check in report["checks"]] == ["passed"], ran.stderr
    assert "eager PyTorch" in report["checks"][0]["detail"]
