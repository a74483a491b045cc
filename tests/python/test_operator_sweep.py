"""Runs the sweep of PyTorch's operators in a new interpreter, which can still fork."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

SWEEP = [sys.executable, Path(__file__).with_name("operator_sweep.py")]
# Each has a case by size, a check of values, or an unusual result.
SLICE = [
    "_segment_reduce.offsets",
    "chalf",
    "cumprod",
    "fft.ifft",
    "linalg.inv",
    "linalg.qr",
    "nn.Conv2d",
    "sgn",
    "squeeze",
]


def test_some_operators_match_pytorch_on_later_batches():
    on_workers = len(SLICE) - 1  # the runtime has no complex32, so chalf runs in Python
    subprocess.run([*SWEEP, *SLICE, f"--on-workers={on_workers}"], check=True, timeout=1200)


@pytest.mark.skipif(os.environ.get("MILLRACE_FULL") != "1", reason="runs in the full check")
def test_all_operators_match_pytorch_on_later_batches():
    subprocess.run([*SWEEP, "--on-workers=700"], check=True, timeout=3000)
