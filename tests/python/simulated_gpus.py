"""Runs functions on the GPUs of tests/simulated_cuda, each time in a process of its own."""

import importlib
import json
import os
import subprocess
import sys
import tempfile
import traceback
import warnings
from collections import Counter
from pathlib import Path

import forking
import pytest
import torch

NAME = "cuda"
GPUS = ["cuda:0", "cuda:1"]

_read_bytes = 0  # of the log


def environment(log, **variables):
    """That of a process with simulated GPUs. Skips the test if the build has none."""
    driver = Path(os.environ["MILLRACE"]).parents[1] / "tests/simulated_cuda/libcuda.so.1"
    if not torch.backends.cuda.is_built() or not driver.exists():
        pytest.skip("simulated GPUs need a CUDA build of PyTorch, and the tests' own build of Millrace")
    own = {"LD_PRELOAD": str(driver), "SIMULATED_CUDA_LOG": str(log), "OMP_NUM_THREADS": "1"}
    return os.environ | own | {"HF_HUB_OFFLINE": "1"} | variables


def run(function, *args, **variables):
    """Calls a function of a file in this folder. Arguments and result are JSON."""
    call = json.dumps([Path(function.__code__.co_filename).stem, function.__name__, args])
    with tempfile.TemporaryDirectory() as folder:
        env = environment(Path(folder, "log"), **variables)
        python = forking.python(LD_PRELOAD=env["LD_PRELOAD"], HF_HUB_OFFLINE=env["HF_HUB_OFFLINE"])
        subprocess.run([*python, __file__, call], cwd=folder, env=env, check=True, timeout=1500)
        return json.loads(Path(folder, "result.json").read_text())


def failures(module, names):
    """Calls these functions of a module, and returns the traceback of each that fails."""
    found = {}
    for name in names:
        try:
            torch.manual_seed(0)
            with warnings.catch_warnings():
                warnings.filterwarnings("ignore", "millrace")
                getattr(importlib.import_module(module), name)()
        except BaseException:
            found[name] = traceback.format_exc()
    return found


def take_events():
    """The log since the last call, as (process, device, kind, details)."""
    global _read_bytes
    with Path(os.environ["SIMULATED_CUDA_LOG"]).open("a+") as log:
        log.seek(_read_bytes)
        lines = log.read().splitlines()
        _read_bytes = log.tell()
    return [(process, device, kind, rest) for process, _, device, kind, *rest in map(str.split, lines)]


def _product_flops(details):
    if details[0].partition(".")[0] not in ("aten::mm", "aten::addmm", "aten::addmm_"):
        return 0
    factors = details[1:3] if details[0].startswith("aten::mm") else details[2:4]
    (rows, depth), (_, columns) = (json.loads(each[each.index("[") :]) for each in factors)
    return 2 * rows * depth * columns


def take_counts():
    """Since the last call: operators in all and by name, the host's waits, and the bytes that were copied."""
    counts = Counter()
    for _, _, kind, details in take_events():
        assert kind != "launch", f"the simulator cannot compute {details}"
        if kind == "operator":
            counts.update(["operator_calls", details[0]])
            counts["product_flops"] += _product_flops(details)
            counts["masked_attention"] += details[0].endswith("efficient_attention") and len(details) > 4
            counts["grouped_attention"] += details[0].endswith("flash_attention") and details[1] != details[2]
        elif kind == "wait":
            counts.update(["host_waits", f"wait for {details[0]}"])
        elif kind in ("upload", "download"):
            counts["bytes_to_device" if kind == "upload" else "bytes_to_host"] += int(details[0])
            counts[f"{kind}s"] += 1
            counts["pageable_bytes"] += int(details[0]) * ("pageable" in details)
    return counts


if __name__ == "__main__":
    module, name, arguments = json.loads(sys.argv[1])
    Path("result.json").write_text(json.dumps(getattr(importlib.import_module(module), name)(*arguments)))
