"""The self-test's converted models, on the CPU."""

import json
import subprocess
import sys

import pytest

pytestmark = pytest.mark.usefixtures("measured_costs")


@pytest.mark.parametrize(
    "check",
    [
        "libraries",
        "readme-script",
        "lora",
        "converted",
        "converted-processes",
        "converted-dropout",
        "parallelize",
        "parallelize-hosts",
        "parallelize-torchrun",
    ],
)
def test_it_passes(check):
    command = [sys.executable, "-m", "millrace", "doctor", "--self-test", "--device=cpu", "--json"]
    ran = subprocess.run([*command, f"--check={check}"], capture_output=True, text=True, timeout=1000)
    assert [each["status"] for each in json.loads(ran.stdout)["checks"]] == ["passed"], ran.stderr
