"""A stored model folder of version 1 trains, evaluates and predicts as its PyTorch module did.

The module is a GRU with a tied embedding, and its loss ignores spaces. pytorch.json holds what eager
PyTorch computed with the settings of run.toml, where each step takes the whole training set.
"""

import json
import os
import shutil
import subprocess
from pathlib import Path

import pytest

STORED = Path(__file__).parent / "model_folder_1"
TOLERANCE = 1e-4  # relative: another libtorch or kernel may round differently


def test_version_1_gives_the_results_of_pytorch(tmp_path):
    def run(*words):
        done = subprocess.run(
            [os.environ["MILLRACE"], *words, "--json"],
            cwd=tmp_path,
            env={**os.environ, "MILLRACE_CACHE": str(tmp_path / "cache")},
            capture_output=True,
            text=True,
            timeout=300,
        )
        assert done.returncode == 0, done.stderr
        return done.stdout

    shutil.copytree(STORED, tmp_path, dirs_exist_ok=True)
    assert json.loads((STORED / "model/model.json").read_text())["version"] == 1
    expected = json.loads((STORED / "pytorch.json").read_text())
    events = [json.loads(line) for line in run("train", "run.toml", "--run-dir", "run").splitlines()]
    for kind in ("step", "eval"):
        losses = [event["loss"] for event in events if event["event"] == kind]
        assert losses == pytest.approx(expected[kind], rel=TOLERANCE)
    (prediction,) = json.loads(run("predict", "run", "text.txt"))["predictions"]
    assert prediction["probability"] == pytest.approx(expected["probability"], rel=TOLERANCE)
