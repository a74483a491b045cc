"""The smoke size of bench/time_to_accuracy.py."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

SCRIPT = Path(__file__).parents[2] / "bench/time_to_accuracy.py"

pytestmark = pytest.mark.usefixtures("measured_costs")


@pytest.mark.parametrize(("study", "curves"), [("pipedream", 8), ("theano-mpi", 5), ("distilgpt2", 12)])
def test_all_candidates_start_from_one_loss_and_train(study, curves, tmp_path):
    command = ["timeout", "900", sys.executable, SCRIPT, study, "--smoke", f"--folder={tmp_path}"]
    process = subprocess.run(command, capture_output=True, text=True)
    if process.returncode == 77:
        pytest.skip("cannot make network namespaces")
    assert process.returncode == 0, process.stdout + process.stderr
    files = [json.loads(path.read_text()) for path in tmp_path.glob("smoke/*/curves.json")]
    found = [candidate["runs"][0]["points"] for file in files for candidate in file["candidates"]]
    assert len(found) == curves
    for first, last in found:
        assert first["loss"] == pytest.approx(found[0][0]["loss"], rel=1e-4)  # the order of float32 sums
        assert last["loss"] != first["loss"]
