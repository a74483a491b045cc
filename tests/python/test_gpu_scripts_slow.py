"""More scripts on simulated GPUs, and the self-test there. gpu_scripts.py has the scenarios."""

import json
import subprocess
import sys

import gpu_scripts
import pytest
import simulated_gpus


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
