#!/usr/bin/env python3
"""Measures what further hosts give to the one line, and rewrites the table of docs/performance.md.

The hosts are network namespaces with a throttled link and a CPU quota each. All sides of a setting stay
resident and take turns. Needs root, ip, tc, tcmalloc and control groups of version 1, and exits with status
77 without them. Without a setting, it only writes the table from the results.
"""

import argparse
import contextlib
import json
import math
import os
import signal
import statistics
import sys
import tempfile
from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from hosts.limits import cpu_quota
from hosts.network import Network
from hosts.settings import SETTINGS, USUAL_RATE, Setting, Side
from hosts.shapes import TINY
from speed.link import linked_namespaces
from speed.machine import describe_machine
from speed.processes import RunError
from speed.report import paired_ratios
from speed.resident import ResidentJob
from speed.sections import update
from speed.timing import alternate

RESULTS = Path(__file__).with_suffix(".json")
PAGE = Path(__file__).absolute().parents[1] / "docs/performance.md"
HEADER = "| Training | Hosts (cores each) | Step, s | Predicted, s | Speedup over |"
WARM_STEPS = 6  # after which Millrace has corrected its plan
LOSS_TOLERANCE = 2e-3  # relative; DDP rounds its gradients to float16


@contextlib.contextmanager
def started(
    network: Network, setting: Setting, name: str, side: Side
) -> Iterator[tuple[ResidentJob, list[Any]]]:
    """Yields a side's job after its first steps, with their replies. Its quotas hold from then on.

    Millrace measures the hosts, so its quotas hold from before the line.
    """
    is_millrace, tag = side.kind == "millrace", "".join(filter(str.isalpha, name))
    with contextlib.ExitStack() as stack:
        quotas = [stack.enter_context(cpu_quota(f"{tag}{host}")) for host in range(len(side.cores))]
        job = stack.enter_context(network.job(len(quotas), is_millrace, quotas))
        setup = {key: getattr(setting, key) for key in ("shape", "lora", "calls")}
        job.ask(setup | {"script": "scaling", "kind": side.kind, "parallel": side.parallel})
        is_planned = is_millrace and len(quotas) > 1
        replies = [] if is_planned else job.ask(WARM_STEPS)
        for quota, cores in zip(quotas, side.cores, strict=True):
            quota.limit(cores)
        yield job, replies or job.ask(WARM_STEPS)
        for quota in quotas:
            quota.lift()


def mean_losses(replies: list[Any]) -> list[float]:
    known = [reply["losses"] for reply in replies if reply["losses"][0] is not None]
    return list(map(statistics.mean, zip(*known, strict=True)))


def measure(setting: Setting, rounds: int, folder: Path) -> dict[str, Any]:
    """The hosts keep their caches in ``folder``, so that later settings start sooner."""
    hosts = max(len(side.cores) for side in setting.sides.values())
    found: dict[str, dict[str, Any]] = {}

    def turn(name: str, job: ResidentJob) -> float:
        # The first step after a pause starts with empty pipelines and caches. That does not matter for one
        # host whose step is so long that a turn has only one.
        untimed = int(len(setting.sides[name].cores) > 1 or setting.steps > 1)
        replies = job.ask(untimed + setting.steps)
        found[name]["losses"] += mean_losses(replies)
        found[name]["layout"] = replies[0]["layout"]
        return float(statistics.mean(each for reply in replies for each in reply["seconds"][untimed:]))

    with contextlib.ExitStack() as stack:
        spaces = stack.enter_context(linked_namespaces(setting.rate, hosts))
        network, turns, placed = Network(spaces, folder), {}, {}
        for name, side in setting.sides.items():
            job, replies = stack.enter_context(started(network, setting, name, side))
            found[name], turns[name] = {"losses": mean_losses(replies)}, partial(turn, name, job)
            if side.kind == "millrace" and len(side.cores) > 1:
                placed[name] = job
        for name, seconds in alternate(turns, rounds).items():
            found[name]["step_s"] = seconds
            print(
                f"{name}: {' '.join(f'{each:.3f}' for each in seconds)} s\n{found[name]['layout']}",
                flush=True,
            )
        for name, job in placed.items():
            (found[name]["trace"],) = job.ask(None)
    exact = [found[name]["losses"] for name, side in setting.sides.items() if "schedule" not in side.parallel]
    for losses in zip(*exact, strict=False):
        if not math.isclose(min(losses), max(losses), rel_tol=LOSS_TOLERANCE):
            raise RunError(f"the losses differ: {exact}")
    return {"machine": describe_machine(len(os.sched_getaffinity(0))), "sides": found}


def row(setting: Setting, found: dict[str, Any]) -> str:
    (first, own), *others = found["sides"].items()
    cores = setting.sides[first].cores
    speedups = []
    for name, other in others:
        ratios = paired_ratios(own["step_s"], other["step_s"])
        label = f"`{name.split()[0]}={len(cores)}`" if name.endswith("by hand") else name
        speedups.append(f"{label} {statistics.median(ratios):.2f}")
    predicted = next((line.split()[1] for line in own["layout"].splitlines() if line.startswith("step")), "")
    hosts = f"{len(cores)} ({', '.join(map(str, cores if len(set(cores)) > 1 else cores[:1]))})"
    if setting.rate != USUAL_RATE:
        hosts += ", " + setting.rate.replace("gbit", " Gbit/s").replace("mbit", " Mbit/s")
    step = f"{statistics.median(own['step_s']):.3g}"
    return f"| {' | '.join([setting.title, hosts, step, predicted, ', '.join(speedups)])} |"


def table(results: dict[str, Any]) -> str:
    rows = [row(setting, results[name]) for name, setting in SETTINGS.items() if name in results]
    return "\n".join([HEADER, "| --- " * 5 + "|", *rows]) + "\n"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("settings", nargs="*", metavar="SETTING", help=f"of: {', '.join(SETTINGS)}")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--tiny", action="store_true", help="use a tiny Llama, to try the benchmark itself")
    parser.add_argument(
        "--json", type=Path, help="keep the results in this file, and leave the page as it is"
    )
    args = parser.parse_args()
    if unknown := set(args.settings) - set(SETTINGS):
        parser.error(f"unknown setting: {', '.join(sorted(unknown))}")
    if args.tiny and not args.json:
        parser.error("--tiny needs --json")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # so that the namespaces are removed
    path = args.json or RESULTS
    results = json.loads(path.read_text()) if path.exists() else {}
    failed = []
    with tempfile.TemporaryDirectory() as folder:
        for name in args.settings:
            setting = replace(SETTINGS[name], shape=TINY) if args.tiny else SETTINGS[name]
            try:
                results[name] = measure(setting, args.rounds, Path(folder))
            except RunError as error:
                print(f"{name}: {error}", file=sys.stderr, flush=True)
                failed.append(name)
                continue
            path.write_text(json.dumps(results, indent=1) + "\n")
            print(row(setting, results[name]), flush=True)
    if not args.json:
        update(PAGE, {"every_host": table(results)})
    if failed:
        sys.exit(f"failed: {', '.join(failed)}")


if __name__ == "__main__":
    main()
