"""`millrace profile --kernels`."""

import json
import os
import subprocess
from pathlib import Path

from runs import TINY


def test_it_prints_the_document_that_it_writes():
    Path("run.toml").write_text(TINY)
    command = [os.environ["MILLRACE"], "profile", "run.toml", "--kernels", "--json"]
    printed = json.loads(subprocess.check_output(command, timeout=300))
    assert printed["artifact"] == "kernels" and printed["rows"] and "findings" in printed
    assert json.loads(Path("kernels.json").read_text()) == printed
