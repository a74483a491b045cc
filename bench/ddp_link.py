#!/usr/bin/env python3
"""Compares data-parallel training with PyTorch's DDP over a rate-limited link, in alternating runs.

Each system runs two one-thread processes, in two network namespaces that a veth pair joins. The first DDP
run of a model tries several bucket sizes, and the later ones use the fastest. Millrace uses its defaults.
Needs root, ip and tc; exits with status 77 without the right to make namespaces.
"""

import argparse
import contextlib
import itertools
import json
import os
import secrets
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from speed.link import ADDRESSES, DEVICE, linked_namespaces

# Global batch sizes. The mlp is Millrace's builtin one; the transformer is one module for both systems.
BATCHES = {"mlp": 128, "transformer": 16, "mlp-large-batch": 1024}
MLP_DEPTH, MLP_WIDTH = 6, 1024
BLOCKS, WIDTH, LENGTH = 4, 256, 64
LR, MOMENTUM = 0.001, 0.9
DDP_BUCKETS_MB = [1, 4, 25]
WARMUP_STEPS = 3  # DDP rebuilds its buckets in the second step
TIMEOUT_S = 600


def make_model(name: str) -> tuple[Any, Any, Any]:
    """The module, and one global batch of inputs and targets."""
    import torch
    from torch import nn

    torch.manual_seed(0)
    layers: list[nn.Module] = []
    if name == "transformer":
        shape = [LENGTH, WIDTH]
        for _ in range(BLOCKS):
            layers.append(nn.TransformerEncoderLayer(WIDTH, 4, 4 * WIDTH, dropout=0.0, batch_first=True))
        layers += [nn.Flatten(), nn.Linear(LENGTH * WIDTH, 10)]
    else:
        shape = [28 * 28]
        for inputs, outputs in itertools.pairwise([*shape, *[MLP_WIDTH] * (MLP_DEPTH - 1), 10]):
            layers += [nn.Linear(inputs, outputs), nn.ReLU(inplace=True)]
        layers.pop()
    return nn.Sequential(*layers), torch.randn(BATCHES[name], *shape), torch.randint(10, [BATCHES[name]])


def time_steps(step: Callable[[], object], steps: int) -> float:
    ends = []
    for _ in range(WARMUP_STEPS + steps):
        step()
        ends.append(time.perf_counter())
    return statistics.median(b - a for a, b in itertools.pairwise(ends[WARMUP_STEPS - 1 :]))


def time_ddp(name: str, bucket_mb: int, steps: int) -> float:
    import torch

    model, inputs, targets = make_model(name)
    inputs, targets = (tensor.chunk(2)[torch.distributed.get_rank()] for tensor in (inputs, targets))
    ddp = torch.nn.parallel.DistributedDataParallel(
        model, bucket_cap_mb=bucket_mb, gradient_as_bucket_view=True, static_graph=True
    )
    optimizer = torch.optim.SGD(model.parameters(), lr=LR, momentum=MOMENTUM, fused=True)

    def step() -> None:
        optimizer.zero_grad()
        loss: Any = torch.nn.functional.cross_entropy(ddp(inputs), targets)
        loss.backward()
        optimizer.step()

    return time_steps(step, steps)


def measure(args: argparse.Namespace) -> None:
    """The work of one started Python process. Process 0 writes result.json."""
    import torch

    name = args.models[0]
    if args.system == "ddp":
        torch.distributed.init_process_group("gloo")
        result = min((time_ddp(name, size, args.steps), size) for size in args.ddp_buckets_mb)
        torch.distributed.destroy_process_group()
    else:
        import millrace

        model, inputs, targets = make_model(name)
        optimizer = torch.optim.SGD(model.parameters(), lr=LR, momentum=MOMENTUM)
        parallel = {"workers": 2, "plan": "data-parallel"}
        with millrace.Trainer(
            model, optimizer, loss=torch.nn.CrossEntropyLoss(), parallel=parallel, run_dir="run"
        ) as trainer:
            result = time_steps(lambda: trainer.step((inputs, targets)), args.steps), 0
    if os.environ["RANK"] == "0":
        Path("result.json").write_text(json.dumps(result))


class Comparison:
    def __init__(self, args: argparse.Namespace, spaces: list[str], folder: Path) -> None:
        self.args = args
        self.spaces = spaces
        self.folder = folder
        self.ports = itertools.count(29500)

    def run_pair(self, words: list[str]) -> Path:
        """Runs a command once in each namespace, in a new folder, which it returns."""
        folder = Path(tempfile.mkdtemp(dir=self.folder))
        variables = os.environ | {
            "WORLD_SIZE": "2",
            "LOCAL_RANK": "0",
            "MASTER_ADDR": ADDRESSES[0],
            "MASTER_PORT": str(next(self.ports)),
            "MILLRACE_SECRET": secrets.token_hex(),
            "GLOO_SOCKET_IFNAME": DEVICE,
            "OMP_NUM_THREADS": "1",
            "MILLRACE_CACHE": str(self.folder / "cache"),
        }
        with contextlib.ExitStack() as stack:
            log = stack.enter_context((folder / "log").open("w"))
            processes = []
            for rank, space in enumerate(self.spaces):
                process = subprocess.Popen(
                    ["ip", "netns", "exec", space, *words],
                    cwd=folder,
                    env=variables | {"RANK": str(rank)},
                    stdout=log,
                    stderr=log,
                )
                stack.enter_context(process)
                stack.callback(process.kill)
                processes.append(process)
            if any(process.wait(TIMEOUT_S) != 0 for process in processes):
                sys.exit(f"{' '.join(words)} failed:\n{(folder / 'log').read_text()}")
        return folder

    def python(self, system: str, name: str, *options: str) -> Path:
        script = [sys.executable, str(Path(__file__).absolute()), f"--steps={self.args.steps}"]
        return self.run_pair([*script, f"--system={system}", f"--models={name}", *options])

    def ddp(self, name: str, buckets_mb: list[int]) -> tuple[float, int]:
        """The best step time, and its bucket size."""
        folder = self.python("ddp", name, "--ddp-buckets-mb", *map(str, buckets_mb))
        step_s, bucket_mb = json.loads((folder / "result.json").read_text())
        return step_s, bucket_mb

    def millrace(self, name: str) -> tuple[float, int]:
        """The step time, and the bucket size in bytes."""
        if name == "transformer":
            folder = self.python("millrace", name)
            step_s = json.loads((folder / "result.json").read_text())[0]
        else:
            steps = WARMUP_STEPS + self.args.steps
            config = self.folder / "run.toml"
            config.write_text(
                f'[model]\nname = "mlp"\ndepth = {MLP_DEPTH}\nwidth = {MLP_WIDTH}\n'
                f'[data]\nname = "synthetic"\nsamples = {steps * BATCHES[name]}\ntest_samples = 8\n'
                '[parallel]\nworkers = 2\nplan = "data-parallel"\n'
                f"[train]\nbatch = {BATCHES[name]}\nepochs = 1\nlr = {LR}\nmomentum = {MOMENTUM}\n"
            )
            program = os.environ.get("MILLRACE", "build/release/bin/millrace")
            folder = self.run_pair([str(Path(program).absolute()), "train", str(config), "--run-dir=run"])
            step_s = json.loads((folder / "run/trace.json").read_text())["step_s"]  # a median too
        return step_s, json.loads((folder / "run/plan.json").read_text()).get("bucket_bytes", 0)

    def ratios(self, name: str) -> Iterator[float]:
        buckets_mb = self.args.ddp_buckets_mb
        for number in range(self.args.rounds):
            if number % 2 == 0:
                theirs, ours = self.ddp(name, buckets_mb), self.millrace(name)
            else:
                ours, theirs = self.millrace(name), self.ddp(name, buckets_mb)
            buckets_mb = [theirs[1]]
            print(
                f"{name}, round {number + 1}: Millrace {ours[0] * 1e3:.1f} ms per step (buckets of "
                f"{ours[1] >> 20} MiB), DDP {theirs[0] * 1e3:.1f} ms (buckets of {theirs[1]} MiB)",
                flush=True,
            )
            yield theirs[0] / ours[0]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rate", default="1gbit", help="as tc(8) writes it")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--steps", type=int, default=9, help="timed steps per run; their median counts")
    parser.add_argument("--models", nargs="+", choices=BATCHES, default=["mlp", "transformer"])
    parser.add_argument("--ddp-buckets-mb", nargs="+", type=int, default=DDP_BUCKETS_MB)
    parser.add_argument("--system", choices=["millrace", "ddp"], help=argparse.SUPPRESS)
    args = parser.parse_args()
    if min(args.rounds, args.steps, *args.ddp_buckets_mb) < 1:
        parser.error("rounds, steps and bucket sizes must be at least 1")
    if args.system:
        measure(args)
        return
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # so that the namespaces are removed
    with linked_namespaces(args.rate) as spaces, tempfile.TemporaryDirectory() as folder:
        comparison = Comparison(args, spaces, Path(folder))
        results = {name: list(comparison.ratios(name)) for name in args.models}
    print(f"\nMillrace's speed over DDP's at {args.rate}: median (lowest to highest)")
    for name, ratios in results.items():
        print(f"{name:16} {statistics.median(ratios):.2f}x ({min(ratios):.2f} to {max(ratios):.2f})")


if __name__ == "__main__":
    main()
