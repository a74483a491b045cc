"""Starts torchrun for the tests.

Importing PyTorch in each process takes longer than most tests. So without --full, torchrun is a fork of a
process that has imported it, and forks its own processes.
"""

import importlib
import os
import sys

import forking


def torchrun():
    """The start of the command."""
    if os.environ.get("MILLRACE_FULL") == "1":
        return [sys.executable, "-m", "torch.distributed.run"]
    return [*forking.python(), __file__]


if __name__ == "__main__":
    os.environ.setdefault("OMP_NUM_THREADS", "1")  # as torchrun would, but without its warning
    importlib.import_module("torch.distributed.run").main(
        ["--run-path", "--start-method=fork", *sys.argv[1:]]
    )
