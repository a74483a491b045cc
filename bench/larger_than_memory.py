#!/usr/bin/env python3
"""Measures LoRA with TRL on models that exceed the memory. See docs/large-models.md.

memory: the peak resident memory and the start-up of Llama-3-8B's shape; needs 25 GB of disk.
speed: streaming from a slow disk against training in memory, on Llama-3.2-1B's shape.

Control groups limit each host. Needs root; exits with status 77 without the right to make them.
"""

import argparse
import contextlib
import re
import shutil
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from frozen_weights import write_random_weights
from hosts.scripts.common import llama_config
from hosts.shapes import LLAMA_1B, LLAMA_8B, Shape
from runner.command import Parser, run_main
from runner.hosts import linked_hosts, local_job
from runner.limits import Limits, evict, limited
from runner.memory import peak_bytes
from runner.processes import RunError
from runner.results import describe_machine, save_results
from runner.tables import spread

WARM_UP_STEPS = 2
LOSS_TOLERANCE = 0.01  # in bfloat16


def model_folder(shape: Shape, folder: Path) -> Path:
    if not (folder / "config.json").exists():
        folder.mkdir(parents=True, exist_ok=True)
        write_random_weights(llama_config(shape), folder)
    evict(folder)
    return folder


def setup_for(shape: Shape, folder: Path, steps: int, quantize: str | None = None) -> dict[str, Any]:
    return {"script": "fine-tune", "shape": shape, "folder": folder, "steps": steps, "quantize": quantize}


def peak_gb(limits: Limits) -> float:
    """Adds the peaks of the host's processes. They include mapped files, and so PyTorch's libraries."""
    return sum(map(peak_bytes, (limits.memory / "cgroup.procs").read_text().split())) / 1e9


def report_memory(plan: str, hosts: Sequence[Limits]) -> dict[str, Any]:
    peaks, planned = list(map(peak_gb, hosts)), re.search(r"; ([\d.]+) GB of ", plan)
    print(plan)
    print("peak resident GB by host:", ", ".join(f"{each:.2f}" for each in peaks))
    if planned:
        print(f"planned over measured: {float(planned[1]) / peaks[0]:.2f}")
    return {"peak_gb": peaks, "planned_gb": planned and float(planned[1])}


def measure_memory(args: argparse.Namespace, scratch: Path) -> None:
    folder = model_folder(LLAMA_8B, args.files or scratch / "model")
    with contextlib.ExitStack() as stack:
        hosts = [stack.enter_context(limited(str(host), 1e9 * args.gb)) for host in range(args.hosts)]
        if args.hosts > 1:
            network = stack.enter_context(linked_hosts("10gbit", args.hosts))
            job = stack.enter_context(network.job(args.hosts, is_millrace=True, limits=hosts))
        else:
            job = stack.enter_context(local_job(scratch, {}, limits=hosts[0]))
        phases = job.ask(setup_for(LLAMA_8B, folder, 2, args.quantize))
        phases += [job.ask(None)[0] for _ in range(3)]
        for each in phases:
            loss = f", loss {each['loss']:.4f}" if "loss" in each else ""
            print(f"{each['phase']}: {each['seconds']:.1f} s, read {each['read_bytes'] / 1e9:.1f} GB{loss}")
        line, first, second, saved = phases
        results = {"machine": describe_machine(), "limit_gb": args.gb}
        results |= {"losses": [first["loss"], second["loss"]], **report_memory(saved["plan"], hosts)}
        save_results(args.json, results)
        start_s = first["seconds"] - first["sending_s"] - second["seconds"]
        start_s += 0 if args.quantize else line["seconds"]
        print(
            f"start-up without quantizing and sending ({first['sending_s']:.0f} s): {start_s:.1f} s, "
            f"or {start_s / second['seconds']:.2f} steps"
        )


def measure_speed(args: argparse.Namespace, scratch: Path) -> None:
    """Each side has its own files, because pages that one of them has mapped are never evicted."""
    folder = model_folder(LLAMA_1B, args.files or scratch / "model")
    evict(copy := Path(shutil.copytree(folder, scratch / "copy")))
    steps = WARM_UP_STEPS + args.pairs
    with (
        limited("streaming", 1e9 * args.gb) as limits,
        local_job(scratch, {}) as in_memory,
        local_job(scratch, {}, limits=limits) as streaming,
    ):
        in_memory.ask(setup_for(LLAMA_1B, folder, steps))
        streaming.ask(setup_for(LLAMA_1B, copy, steps))
        ratios = []
        for step in range(1, steps + 1):
            (fast,), (slow,) = in_memory.ask(None), streaming.ask(None)
            if abs(fast["loss"] - slow["loss"]) > LOSS_TOLERANCE:
                raise RunError(f"step {step} has loss {slow['loss']}, and {fast['loss']} in memory")
            print(
                f"step {step}: {fast['seconds']:.1f} s in memory, {slow['seconds']:.1f} s with streaming, "
                f"which read {slow['read_bytes'] / 1e9:.2f} GB",
                flush=True,
            )
            if step == WARM_UP_STEPS:
                limits.limit_reads(copy, rate := slow["read_bytes"] / (fast["seconds"] / 2))
                print(f"reads are limited to {rate / 1e6:.0f} MB/s from now on")
            ratios.append(fast["seconds"] / slow["seconds"])
        print(in_memory.ask(None)[0]["plan"])
        report_memory(streaming.ask(None)[0]["plan"], [limits])
    print(f"share of the speed: {spread(ratios[WARM_UP_STEPS:])}")


def main() -> None:
    parser = Parser(__doc__)
    commands = parser.add_subparsers(dest="command", required=True)
    memory, speed = commands.add_parser("memory"), commands.add_parser("speed")
    for command, run, limit in ((memory, measure_memory, 4.0), (speed, measure_speed, 2.5)):
        command.set_defaults(run=run)
        command.add_argument("--gb", type=float, default=limit, help="the memory of each host")
        command.add_argument("--files", type=Path, metavar="FOLDER", help="keep the model's files here")
    memory.add_argument("--hosts", type=int, choices=range(1, 9), default=1)
    memory.add_argument("--quantize", choices=["int8", "nf4"])
    memory.add_json()
    speed.add_count("--pairs", 5)
    args = parser.parse_args()
    args.files = args.files and args.files.resolve()
    with tempfile.TemporaryDirectory() as scratch:
        args.run(args, Path(scratch))


if __name__ == "__main__":
    run_main(main)
