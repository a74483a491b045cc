"""Starts torchrun for the tests.

Importing PyTorch in each process takes longer than most tests. So without --full, torchrun imports it once,
and forks its processes.
"""

import importlib
import os
import sys

if os.environ.get("MILLRACE_FULL") == "1":
    TORCHRUN = [sys.executable, "-m", "torch.distributed.run"]
else:
    TORCHRUN = [sys.executable, __file__]

if __name__ == "__main__":
    os.environ.setdefault("OMP_NUM_THREADS", "1")  # as torchrun does, but before OpenMP reads it
    importlib.import_module("torch._dynamo")  # optimizers do, in every process
    importlib.import_module("torch.distributed.run").main(
        ["--run-path", "--start-method=fork", *sys.argv[1:]]
    )
