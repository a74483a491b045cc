"""The smoke size of bench/time_to_accuracy.py."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

SCRIPT = Path(__file__).parents[2] / "bench/time_to_accuracy.py"

pytestmark = pytest.mark.usefixtures("measured_costs")


@pytest.mark.parametrize(("study", "sides"), [("vgg16", 23), ("distilgpt2", 20)])
def test_every_side_trains_with_the_losses_of_its_curve(study, sides, tmp_path):
    """The script fails if the losses differ."""
    command = ["timeout", "900", sys.executable, SCRIPT, study, "--smoke", f"--folder={tmp_path}"]
    process = subprocess.run(command, capture_output=True, text=True)
    if process.returncode == 77:
        pytest.skip("cannot make network namespaces")
    assert process.returncode == 0, process.stdout + process.stderr
    records = [each for path in tmp_path.glob("smoke/*/times*.json") for each in json.loads(path.read_text())]
    assert len({record["side"] for record in records}) == sides
    assert all(min(record["step_s"]) > 0 for record in records)
