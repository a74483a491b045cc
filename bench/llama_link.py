#!/usr/bin/env python3
"""Trains a Llama with Millrace, DDP and FSDP2 under torchrun, over a rate-limited link.

Each system runs two one-thread processes in two network namespaces, and the systems take turns. All train
the same weights on the same batches, and their losses must agree. Takes about ten minutes on two cores.
Needs root, ip, tc and tcmalloc; exits with status 77 without the right to make namespaces.
"""

import argparse
import contextlib
import statistics
import tempfile
from collections.abc import Iterator
from functools import partial
from operator import itemgetter
from pathlib import Path
from typing import Any

from runner.command import Parser, run_main
from runner.hosts import torchrun_job
from runner.links import linked_namespaces
from runner.pages import update
from runner.pairs import alternate, check_losses, paired_ratios
from runner.resident import ResidentJob
from runner.results import published_file, save_results
from runner.tables import Row, markdown, times
from scaling import PAGE
from speed.link_systems import BATCHES, COMPUTE_BOUND_LAYOUTS, LAYOUTS, PEERS

# Each of Millrace's layouts is compared with the faster of these peers.
RIVALS = {
    "data-parallel": ["ddp"],
    "zero-3": ["fsdp2"],
    "planned": PEERS,
    "zero-3-recompute": ["fsdp2"],
    "native": ["ddp"],
}
RESULTS = published_file("speed/link_results")
LOSS_TOLERANCE = 1e-4  # relative; the systems differ in the order of float32 sums

Rounds = dict[str, list[dict[str, Any]]]


def measure(job: ResidentJob, steps: int) -> dict[str, Any]:
    """The slower process's time, and the larger one's memory."""
    replies: list[dict[str, Any]] = job.ask(steps)
    return replies[0] | {key: max(reply[key] for reply in replies) for key in ("step_s", "peak_bytes")}


def compare(args: argparse.Namespace, regime: str, spaces: list[str]) -> Rounds:
    layouts = [name for name in args.layouts if name in COMPUTE_BOUND_LAYOUTS or regime == "link-bound"]
    peers = [peer for peer in PEERS if any(peer in RIVALS[name] for name in layouts)]
    with contextlib.ExitStack() as stack:
        jobs, losses = {}, {}
        for system in peers + layouts:
            folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
            job = torchrun_job("speed.link_worker", spaces, folder, tcmalloc=system in PEERS)
            jobs[system] = stack.enter_context(job)
            setup = {"system": system, "batch": BATCHES[regime], "compile": args.compile, "set": args.set}
            replies = job.ask(setup)
            losses[system] = statistics.mean(reply["loss"] for reply in replies)
            print(f"{regime}, {system}: {replies[0]['layout']}; loss {losses[system]:.5f}", flush=True)
            check_losses([[losses[peers[0]]], [losses[system]]], LOSS_TOLERANCE)
        return alternate({name: partial(measure, job, args.steps) for name, job in jobs.items()}, args.rounds)


def rows(regime: str, rounds: Rounds) -> Iterator[Row]:
    step_s = {name: statistics.median(run["step_s"] for run in runs) for name, runs in rounds.items()}
    peak_mb = {name: max(run["peak_bytes"] for run in runs) / 1e6 for name, runs in rounds.items()}
    for name in filter(rounds.__contains__, LAYOUTS):
        peer = min(RIVALS[name], key=step_s.__getitem__)
        yield {
            "batch": f"{regime} ({BATCHES[regime]})",
            "Millrace / peer": f"{name} / {peer}",
            "step, s": f"{step_s[name]:.3f} / {step_s[peer]:.3f}",
            "speed": times(paired_ratios(rounds[name], rounds[peer], itemgetter("step_s"))),
            "peak MB per process": f"{peak_mb[name]:.0f} / {peak_mb[peer]:.0f}",
        }


def render(results: dict[str, Rounds]) -> str:
    return markdown([row for regime, rounds in results.items() for row in rows(regime, rounds)])


def main() -> None:
    parser = Parser(__doc__)
    parser.add_rate()
    parser.add_count("--rounds", 5)
    parser.add_count("--steps", 2, "timed steps per round")
    parser.add_argument("--regimes", nargs="+", choices=BATCHES, default=list(BATCHES))
    parser.add_argument("--layouts", nargs="+", choices=LAYOUTS, default=list(LAYOUTS))
    parser.add_argument("--compile", action="store_true", help="apply torch.compile to the peers' blocks")
    parser.add_argument("--set", action="append", default=[], metavar="TABLE.KEY=VALUE", help="for Millrace")
    parser.add_json()
    parser.add_argument("--publish", action="store_true", help="replace the results in docs/scaling.md")
    args = parser.parse_args()
    results = {}
    with linked_namespaces(args.rate) as spaces:
        for regime in args.regimes:
            results[regime] = compare(args, regime, spaces)
            print(render({regime: results[regime]}), flush=True)
            save_results(args.json, results)
    if args.publish:
        save_results(RESULTS, results)
        update(PAGE, {"link": render(results)})


if __name__ == "__main__":
    run_main(main)
