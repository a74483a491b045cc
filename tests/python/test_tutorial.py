"""Runs the code of docs/tutorial.md: on a tenth of its data, or on all of it under --full."""

import os
import re
import subprocess
import sys
from pathlib import Path

FULL = os.environ.get("MILLRACE_FULL") == "1"
PAGE = Path(__file__).parents[2] / "docs/tutorial.md"
SHORTER = {"22_000": "3568", "20_480": "2048", "batch_size=512": "batch_size=128"}


def test_the_tutorial():
    script = "".join(re.findall(r"```python\n(.*?)```", PAGE.read_text(), re.S))
    for old, new in {} if FULL else SHORTER.items():
        assert old in script
        script = script.replace(old, new)
    Path("train.py").write_text(script)

    result = subprocess.run([sys.executable, "-I", "train.py"], capture_output=True, text=True)

    assert result.returncode == 0, result.stdout + result.stderr
    assert "2 stages x 1 replica" in result.stdout and "100% of their forward FLOPs" in result.stdout
    assert float(re.findall(r"test accuracy (\S+)%", result.stdout)[-1]) > (90 if FULL else 75)  # chance: 25
    assert Path("model.pt").exists() and Path("runs/Sequential/report.html").exists()
