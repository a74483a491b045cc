"""The smoke size of bench/time_to_accuracy.py."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

SCRIPT = Path(__file__).parents[2] / "bench/time_to_accuracy.py"

pytestmark = pytest.mark.usefixtures("measured_costs")


@pytest.mark.parametrize(("study", "sides"), [("vgg16", 13), ("distilgpt2", 9)])
def test_every_side_trains_with_the_losses_of_its_curve(study, sides, tmp_path):
    """The script fails if the losses differ."""
    command = ["timeout", "900", sys.executable, SCRIPT, study, "--smoke", f"--folder={tmp_path}"]
    process = subprocess.run(command, capture_output=True, text=True)
    if process.returncode == 77:
        pytest.skip("cannot make network namespaces or control groups")
    assert process.returncode == 0, process.stdout + process.stderr
    testbeds = [json.loads(path.read_text()) for path in tmp_path.glob("smoke/*/times*.json")]
    step_s = [turn["step_s"] for each in testbeds for record in each.values() for turn in record["turns"]]
    assert len(step_s) == sides and min(step_s) > 0
