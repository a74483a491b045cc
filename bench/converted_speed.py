#!/usr/bin/env python3
"""Compares Millrace with PyTorch on distilgpt2 with AdamW, in alternating runs of fresh processes.

Prints the seconds from Trainer(...) to the first loss, with an empty and a warm cache, and the samples
per second of two Millrace workers, of PyTorch with two threads, and of DDP with two one-thread processes.
"""

import argparse
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

MODEL = "distilbert/distilgpt2"
WORKERS = 2
WARMUP_STEPS = 2  # not counted in the speed; the first one gives the first loss
SYSTEMS = {"millrace": "Millrace, two workers", "eager": "PyTorch, two threads", "ddp": "DDP, two processes"}
TORCHRUN = ["-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1"]


def time_steps(step: Callable[[Any], float], batches: Sequence[Any], start: float) -> dict[str, Any]:
    ends = []
    for batch in batches:
        step(batch)
        ends.append(time.perf_counter())
    step_s = (ends[-1] - ends[WARMUP_STEPS - 1]) / (len(ends) - WARMUP_STEPS)
    return {"first_loss_s": ends[0] - start, "step_s": step_s}


def measure(args: argparse.Namespace) -> None:
    """The work of one started process. Process 0 writes result.json."""
    import torch
    from transformers import AutoModelForCausalLM

    import millrace

    torch.manual_seed(0)
    model: Any = AutoModelForCausalLM.from_pretrained(MODEL)
    model.train()
    optimizer = torch.optim.AdamW(model.parameters(), lr=5e-5)
    tokens = torch.randint(model.config.vocab_size, (WARMUP_STEPS + args.steps, args.batch, args.length))
    rank = 0
    if args.system == "ddp":
        torch.distributed.init_process_group("gloo")
        rank = torch.distributed.get_rank()
        model = torch.nn.parallel.DistributedDataParallel(model, gradient_as_bucket_view=True)
        tokens = tokens[:, rank::WORKERS].contiguous()
    batches = [{"input_ids": ids, "labels": ids} for ids in tokens]

    def pytorch_step(batch: Any) -> float:
        optimizer.zero_grad()
        loss = model(**batch).loss
        loss.backward()
        optimizer.step()
        return float(loss.item())

    start = time.perf_counter()
    if args.system == "millrace":
        with millrace.Trainer(model, optimizer, parallel={"workers": WORKERS}) as trainer:
            result = time_steps(trainer.step, batches, start)
            plan = trainer.plan(batches[0])
        replicas = "-".join(str(len(stage["ranks"])) for stage in plan.stages)
        result["layout"] = f"replicas per stage {replicas}, microbatches {plan.microbatches}"
    else:
        torch.set_num_threads(1 if args.system == "ddp" else WORKERS)
        result = time_steps(pytorch_step, batches, start)
    if args.system == "ddp":
        torch.distributed.destroy_process_group()
    if rank == 0:
        Path("result.json").write_text(json.dumps(result))


def run(system: str, args: argparse.Namespace, folder: Path) -> dict[str, Any]:
    launcher = [*TORCHRUN, f"--nproc-per-node={WORKERS}"] if system == "ddp" else []
    options = [f"--system={system}", *(f"--{key}={vars(args)[key]}" for key in ("steps", "batch", "length"))]
    process = subprocess.run(
        [sys.executable, *launcher, str(Path(__file__).absolute()), *options],
        cwd=folder,
        env=os.environ | {"MILLRACE_CACHE": str(folder / "cache")},
        capture_output=True,
        text=True,
    )
    if process.returncode != 0:
        sys.exit(f"{SYSTEMS[system]} failed:\n{process.stdout}{process.stderr}")
    return dict(json.loads((folder / "result.json").read_text()))


def run_round(number: int, args: argparse.Namespace) -> dict[str, float]:
    with tempfile.TemporaryDirectory() as name:
        cold = run("millrace", argparse.Namespace(**vars(args) | {"steps": 1}), Path(name))
        first = number % len(SYSTEMS)
        order = [*SYSTEMS][first:] + [*SYSTEMS][:first]
        results = {system: run(system, args, Path(name)) for system in order}
    speed = {system: args.batch / results[system]["step_s"] for system in SYSTEMS}
    speeds = ", ".join(f"{system} {value:.2f}" for system, value in speed.items())
    print(f"round {number + 1}: {speeds} samples/s; {results['millrace']['layout']}", flush=True)
    return {
        "first loss, empty cache (s)": cold["first_loss_s"],
        "first loss, warm cache (s)": results["millrace"]["first_loss_s"],
        **{f"{SYSTEMS[system]} (samples/s)": value for system, value in speed.items()},
        "Millrace / PyTorch": speed["millrace"] / speed["eager"],
        "Millrace / DDP": speed["millrace"] / speed["ddp"],
        "Millrace / the faster of them": speed["millrace"] / max(speed["eager"], speed["ddp"]),
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--steps", type=int, default=5, help="timed steps per run")
    parser.add_argument("--batch", type=int, default=8, help="the global batch size")
    parser.add_argument("--length", type=int, default=128)
    parser.add_argument("--system", choices=SYSTEMS, help=argparse.SUPPRESS)
    args = parser.parse_args()
    if min(args.rounds, args.steps, args.batch) < 1 or args.length < 2 or args.batch % WORKERS:
        parser.error("rounds and steps must be at least 1, length at least 2, and batch positive and even")
    if args.system:
        measure(args)
        return
    rounds = [run_round(number, args) for number in range(args.rounds)]
    print("\nmedian (lowest to highest)")
    for key in rounds[0]:
        values = [figures[key] for figures in rounds]
        print(f"{key:34} {statistics.median(values):6.2f} ({min(values):.2f} to {max(values):.2f})")


if __name__ == "__main__":
    main()
