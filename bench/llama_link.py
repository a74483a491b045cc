#!/usr/bin/env python3
"""Trains a Llama with Millrace, DDP and FSDP2 under torchrun, over a rate-limited link.

Each system runs two one-thread processes in two network namespaces, and the systems take turns. All train
the same weights on the same batches, and their losses must agree. Takes about ten minutes on two cores.
Needs root, ip, tc and tcmalloc; exits with status 77 without the right to make namespaces.
"""

import argparse
import contextlib
import itertools
import json
import math
import signal
import statistics
import sys
import tempfile
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

from scaling import PAGE
from speed.link import linked_namespaces
from speed.link_systems import BATCHES, COMPUTE_BOUND_LAYOUTS, LAYOUTS, PEERS
from speed.processes import RunError
from speed.report import paired_ratios
from speed.sections import update
from speed.timing import alternate
from speed.torchrun import TorchrunJob

# Each of Millrace's layouts is compared with the faster of these peers.
RIVALS = {
    "data-parallel": ["ddp"],
    "zero-3": ["fsdp2"],
    "planned": PEERS,
    "zero-3-recompute": ["fsdp2"],
    "native": ["ddp"],
}
RESULTS = Path(__file__).parent / "speed/link_results.json"
LOSS_TOLERANCE = 1e-4  # relative; the systems differ in the order of float32 sums

Rounds = dict[str, list[dict[str, Any]]]


def measure(job: TorchrunJob, steps: int) -> dict[str, Any]:
    """The slower process's time, and the larger one's memory."""
    replies: list[dict[str, Any]] = job.ask(steps)
    return replies[0] | {key: max(reply[key] for reply in replies) for key in ("step_s", "peak_bytes")}


def compare(args: argparse.Namespace, regime: str, spaces: list[str], ports: Iterator[int]) -> Rounds:
    layouts = [name for name in args.layouts if name in COMPUTE_BOUND_LAYOUTS or regime == "link-bound"]
    peers = [peer for peer in PEERS if any(peer in RIVALS[name] for name in layouts)]
    with contextlib.ExitStack() as stack:
        jobs, losses = {}, {}
        for system in peers + layouts:
            folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
            job = TorchrunJob("speed.link_worker", spaces, next(ports), folder, tcmalloc=system in PEERS)
            jobs[system] = stack.enter_context(job)
            setup = {"system": system, "batch": BATCHES[regime], "compile": args.compile, "set": args.set}
            replies = job.ask(setup)
            losses[system] = statistics.mean(reply["loss"] for reply in replies)
            print(f"{regime}, {system}: {replies[0]['layout']}; loss {losses[system]:.5f}", flush=True)
            if not math.isclose(losses[system], losses[peers[0]], rel_tol=LOSS_TOLERANCE):
                raise RunError(f"the losses differ: {losses}")
        return alternate({name: partial(measure, job, args.steps) for name, job in jobs.items()}, args.rounds)


def rows(regime: str, rounds: Rounds) -> Iterator[str]:
    step_s = {name: statistics.median(run["step_s"] for run in runs) for name, runs in rounds.items()}
    peak_mb = {name: max(run["peak_bytes"] for run in runs) / 1e6 for name, runs in rounds.items()}
    for name in filter(rounds.__contains__, LAYOUTS):
        peer = min(RIVALS[name], key=step_s.__getitem__)
        ratios = paired_ratios(*([run["step_s"] for run in rounds[side]] for side in (name, peer)))
        yield (
            f"| {regime} ({BATCHES[regime]}) | {name} / {peer} | {step_s[name]:.3f} / {step_s[peer]:.3f} "
            f"| {statistics.median(ratios):.2f}x ({min(ratios):.2f} to {max(ratios):.2f}) "
            f"| {peak_mb[name]:.0f} / {peak_mb[peer]:.0f} |"
        )


def table(results: dict[str, Rounds]) -> str:
    lines = ["| batch | Millrace / peer | step, s | speed | peak MB per process |", "| --- " * 5 + "|"]
    lines += [row for regime, rounds in results.items() for row in rows(regime, rounds)]
    return "".join(line + "\n" for line in lines)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rate", default="1gbit", help="as tc(8) writes it")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--steps", type=int, default=2, help="timed steps per round")
    parser.add_argument("--regimes", nargs="+", choices=BATCHES, default=list(BATCHES))
    parser.add_argument("--layouts", nargs="+", choices=LAYOUTS, default=list(LAYOUTS))
    parser.add_argument("--compile", action="store_true", help="apply torch.compile to the peers' blocks")
    parser.add_argument("--set", action="append", default=[], metavar="TABLE.KEY=VALUE", help="for Millrace")
    parser.add_argument("--json", type=Path, metavar="FILE", help="also write every round to this file")
    parser.add_argument("--publish", action="store_true", help="replace the results in docs/scaling.md")
    args = parser.parse_args()
    if min(args.rounds, args.steps) < 1:
        parser.error("rounds and steps must be at least 1")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # so that the namespaces are removed
    ports = itertools.count(29500)
    results = {}
    with linked_namespaces(args.rate) as spaces:
        for regime in args.regimes:
            try:
                results[regime] = compare(args, regime, spaces, ports)
            except RunError as error:
                sys.exit(str(error))
            print(table({regime: results[regime]}), flush=True)
            if args.json:
                args.json.write_text(json.dumps(results, indent=1) + "\n")
    if args.publish:
        RESULTS.write_text(json.dumps(results, indent=1) + "\n")
        update(PAGE, {"link": table(results)})


if __name__ == "__main__":
    main()
