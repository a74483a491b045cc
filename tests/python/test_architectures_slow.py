"""Runs the sweep of architectures in a new interpreter, which can still fork."""

import subprocess
import sys
from pathlib import Path

HERE = Path(__file__).parent


def test_every_architecture_matches_pytorch_and_its_row_in_the_docs():
    command = [sys.executable, HERE / "architecture_sweep.py", "--page", "page.md"]
    subprocess.run(command, check=True, timeout=3000)
    assert Path("page.md").read_text() == (HERE.parents[1] / "docs/architectures.md").read_text()
