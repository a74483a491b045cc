"""More scripts on simulated GPUs, and the self-test there. gpu_scripts.py lists the scenarios."""

import json
import subprocess
import sys
from pathlib import Path

import gpu_scripts
import pytest
import simulated_gpus
from safetensors.torch import load_file
from torch.testing import assert_close


@pytest.mark.parametrize("name", gpu_scripts.SLOW)
def test_scenario(name):
    found = simulated_gpus.run(gpu_scripts.failures, [name], **gpu_scripts.VARIABLES[name])
    assert not found, found[name]


@pytest.mark.usefixtures("measured_costs")
@pytest.mark.parametrize("check", ["parallelize-devices", "parallelize-hosts"])
def test_the_self_test_divides_a_model_between_two_gpus(check, tmp_path):
    command = [sys.executable, "-m", "millrace", "doctor", "--self-test", "--json", f"--check={check}"]
    variables = simulated_gpus.environment(tmp_path / "log")
    ran = subprocess.run(command, env=variables, capture_output=True, text=True, timeout=1000)
    assert [each["status"] for each in json.loads(ran.stdout)["checks"]] == ["passed"], ran.stderr


@pytest.mark.usefixtures("measured_costs")
def test_the_self_test_writes_its_report(tmp_path):
    """With one GPU it skips the checks that need NCCL, which is not simulated."""
    variables = simulated_gpus.environment(tmp_path / "log", SIMULATED_GPUS="1")
    del variables["SIMULATED_CUDA_LOG"]
    command = [sys.executable, "-m", "millrace", "doctor", "--self-test"]
    subprocess.run(command, cwd=tmp_path, env=variables, check=True, timeout=2000)
    report = json.loads((tmp_path / "millrace-self-test.json").read_text())
    details = {each["name"]: each["detail"] for each in report["checks"] if each["status"] == "passed"}
    assert report["passed"] and "module-memory" in details and "transformers" in details["libraries"]
    for name in ("readme-script", "lora"):
        assert "ms per step" in details[name] and "peak memory" in details[name]


@pytest.mark.parametrize("processes", [[], ["--processes=1"]])
def test_train_avoids_damaged_copies(processes, tmp_path):
    """By default each GPU has a process. They must then leave NCCL for Gloo."""

    def train(name, *options, **variables):
        run = Path(__file__).parents[2] / "examples" / "fashion_mnist.toml"
        keys = ["data.name=synthetic", "train.device=cuda", "train.max_steps=3", "parallel.stages=2"]
        command = [sys.executable, "-m", "millrace", "train", run, "--run-dir", tmp_path / name, *options]
        command += [f"--set={key}" for key in (*keys, "parallel.workers=2")]
        variables = simulated_gpus.environment(tmp_path / "log", **variables)
        ran = subprocess.run(command, env=variables, capture_output=True, text=True, timeout=1000)
        assert ran.returncode == 0, ran.stderr
        warns = "cuda:0 and cuda:1 arrive damaged" in ran.stdout + ran.stderr
        weights = tmp_path / f"{name}.safetensors"
        subprocess.run([*command[:3], "export", tmp_path / name, "--out", weights], env=variables, check=True)
        return warns, load_file(weights)

    sound, damaged = (
        train("sound", "--processes=1"),
        train("damaged", *processes, SIMULATED_GPU_SENDS_ZEROS="1"),
    )
    assert not sound[0] and damaged[0]
    assert_close(damaged[1], sound[1], rtol=0, atol=0)
