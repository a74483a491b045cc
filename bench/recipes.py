#!/usr/bin/env python3
"""Times the steps of TRL's trainers with their defaults, with and without the line, on all cores.

It downloads SmolLM2-135M-Instruct. All sides stay resident, take turns and get the same batches. PyTorch has
tcmalloc, and compiles block by block. Without a job, it only writes the table from the results.
"""

import contextlib
import statistics
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from runner.command import run_main
from runner.hosts import local_job
from runner.pairs import alternate, check_losses, speedup
from runner.resident import ResidentJob
from runner.results import describe_machine
from runner.settings_table import Benchmark
from runner.tables import Row

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
WARM_STEPS = 4  # which convert the model, also for other lengths
LOSS_TOLERANCE = 0.05  # relative, between bfloat16 and float32
_TUNED = {"gradient_checkpointing": False}
_PADDING_FREE = _TUNED | {"padding_free": True, "max_length": None}
SIDES: dict[str, dict[str, Any]] = {
    "Millrace": {"is_millrace": True},
    "PyTorch": {},
    "no checkpointing": {"keys": _TUNED},
    "float32": {"keys": _TUNED, "float32": True},
    "compiled": {"keys": _TUNED, "float32": True, "compiles": True},
    "padding-free": {"keys": _PADDING_FREE, "float32": True, "compiles": True},
}


class Job(NamedTuple):
    title: str
    trainer: str
    lora: bool = True
    float32: bool = False


JOBS = {
    "sft": Job("SFT, LoRA", "SFT"),
    "dpo": Job("DPO, LoRA", "DPO"),
    "grpo": Job("GRPO, LoRA, given answers", "GRPO"),
    "kto": Job("KTO, LoRA", "KTO"),
    "reward": Job("Reward model, LoRA", "Reward"),
    "sft-full": Job("SFT, full, float32", "SFT", lora=False, float32=True),
}


def sides_of(job: Job) -> list[str]:
    """Leaves out PyTorch's bfloat16 on a processor without it, where a step takes minutes.

    Only SFT can do without padding.
    """
    unused = set() if job.trainer == "SFT" else {"padding-free"}
    if job.float32:
        unused |= {"float32"}
    elif "bf16" not in Path("/proc/cpuinfo").read_text():
        unused |= {"PyTorch", "no checkpointing"}
    return [name for name in SIDES if name not in unused]


def measure(job: Job, rounds: int, folder: Path) -> dict[str, Any]:
    replies: dict[str, list[Any]] = {}

    def turn(name: str, resident: ResidentJob, steps: int) -> float:
        replies.setdefault(name, []).extend(resident.ask(steps))
        return float(replies[name][-1]["seconds"])

    with contextlib.ExitStack() as stack:
        turns = {}
        for name in sides_of(job):
            setup = job._asdict() | {"script": "recipe", "model": MODEL, "keys": {}}
            setup |= {"is_millrace": False, "compiles": False}
            cache = {"MILLRACE_CACHE": str(folder / "cache")}
            resident = stack.enter_context(local_job(folder, cache, tcmalloc=name != "Millrace"))
            resident.ask(setup | SIDES[name])
            turn(name, resident, WARM_STEPS)
            turns[name] = partial(turn, name, resident, 1)
        step_s = alternate(turns, rounds)
    losses = [[loss for reply in own for loss in reply["losses"]] for own in replies.values()]
    check_losses(losses, LOSS_TOLERANCE)
    sides = {
        name: {"step_s": step_s[name], "first_s": own[0]["seconds"], "peak_bytes": own[-1]["peak_bytes"]}
        for name, own in replies.items()
    }
    return {"machine": describe_machine(), "sides": sides}


def row(job: Job, found: dict[str, Any]) -> Row:
    (_, own), *others = found["sides"].items()
    speedups = (f"{name} {speedup(own['step_s'], other['step_s']):.2f}" for name, other in others)
    return {
        "Job": job.title,
        "Step, s": f"{statistics.median(own['step_s']):.3g}",
        "Peak, GB": f"{own['peak_bytes'] / 1e9:.1f}",
        "Speedup over": ", ".join(speedups),
    }


BENCHMARK = Benchmark("recipes", JOBS, measure, row)

if __name__ == "__main__":
    run_main(lambda: BENCHMARK.main(__doc__))
