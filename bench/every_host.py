#!/usr/bin/env python3
"""Measures what further hosts give to the one line, and rewrites the table of docs/performance.md.

The hosts are network namespaces with a throttled link and a CPU quota each. All sides of a setting stay
resident and take turns. Needs root, ip, tc, tcmalloc and control groups of version 1, and exits with status
77 without them. Without a setting, it only writes the table from the results.
"""

import contextlib
import re
import statistics
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from hosts.settings import SETTINGS, USUAL_RATE, Setting, Side
from hosts.shapes import TINY
from runner.command import run_main
from runner.hosts import Network
from runner.limits import cpu_quota
from runner.links import linked_namespaces, set_rates
from runner.pairs import alternate, check_losses, speedup
from runner.resident import ResidentJob
from runner.results import describe_machine
from runner.settings_table import Benchmark
from runner.tables import Row

WARM_STEPS = 6  # after which Millrace has corrected its plan
PIPEDREAM_DDP_SPEEDUP = 1.4
LOSS_TOLERANCE = 2e-3  # relative; DDP rounds its gradients to float16


def setup_of(setting: Setting, side: Side) -> dict[str, object]:
    setup = {key: getattr(setting, key) for key in ("shape", "lora", "calls", "task")}
    return setup | {"script": "scaling", "kind": side.kind, "parallel": side.parallel}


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
        job.ask(setup_of(setting, side))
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


def predicted_s(summary: str) -> float | None:
    """Returns the first prediction in Millrace's output."""
    found = re.search(r"step +([\d.]+) s predicted", summary)
    return float(found[1]) if found else None


def find_rate(spaces: list[str], turns: Mapping[str, Callable[[], float]]) -> str:
    """Slows the links until float32 DDP has PipeDream's speedup over one host. Returns their rate."""
    wanted_s, mbit = turns["PyTorch on one host"]() / PIPEDREAM_DDP_SPEEDUP, 40.0
    for _ in range(2):
        set_rates(spaces, f"{mbit:.1f}mbit")
        mbit *= turns["float32 DDP"]() / wanted_s
    set_rates(spaces, rate := f"{mbit:.1f}mbit")
    return rate


def measure(setting: Setting, rounds: int, folder: Path) -> dict[str, Any]:
    """The hosts keep their caches in ``folder``, so that later settings start sooner."""
    hosts = max(len(side.cores) for side in setting.sides.values())
    found: dict[str, dict[str, Any]] = {name: {} for name in setting.sides}
    rate = setting.rate

    def turn(name: str, job: ResidentJob) -> float:
        # The first step after a pause starts with empty pipelines and caches. That does not matter for one
        # host whose step is so long that a turn has only one.
        untimed = int(len(setting.sides[name].cores) > 1 or setting.steps > 1)
        replies = job.ask(untimed + setting.steps)
        found[name]["losses"] += mean_losses(replies)
        found[name]["layout"] = replies[0]["layout"]
        return float(statistics.mean(each for reply in replies for each in reply["seconds"][untimed:]))

    with contextlib.ExitStack() as stack:
        spaces = stack.enter_context(linked_namespaces(rate or USUAL_RATE, hosts))
        network, placed = Network(spaces, folder), {}
        turns: dict[str, Callable[[], float]] = {}
        for name, side in reversed(list(setting.sides.items())):
            if side.kind == "millrace" and rate is None:  # before it measures the links
                rate = find_rate(spaces, turns)
            job, replies = stack.enter_context(started(network, setting, name, side))
            found[name], turns[name] = {"losses": mean_losses(replies)}, partial(turn, name, job)
            if side.kind == "millrace" and len(side.cores) > 1:
                found[name]["first_steps_s"] = replies[0]["seconds"]
                found[name]["first_predicted_s"] = predicted_s(job.log())
                found[name]["first_moves"] = replies[0]["moves"]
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
    check_losses(exact, LOSS_TOLERANCE)
    return {"machine": describe_machine(), "rate": rate, "sides": found}


def describe_hosts(cores: tuple[float, ...], rate: str | None, machine: str) -> str:
    kind = " ".join([str(len(cores)), *re.findall("Xeon|EPYC", machine)])
    hosts = f"{kind} ({', '.join(map(str, cores if len(set(cores)) > 1 else cores[:1]))})"
    if rate in (USUAL_RATE, None):
        return hosts
    return f"{hosts}, {str(rate).replace('gbit', ' Gbit/s').replace('mbit', ' Mbit/s')}"


def row(setting: Setting, found: dict[str, Any]) -> Row:
    (first, own), *others = found["sides"].items()
    cores = setting.sides[first].cores
    speedups = []
    for name, other in others:
        label = f"`{name.split()[0]}={len(cores)}`" if name.endswith("by hand") else name
        speedups.append(f"{label} {speedup(own['step_s'], other['step_s']):.2f}")
    return {
        "Training": setting.title,
        "Hosts (cores each)": describe_hosts(cores, found.get("rate", setting.rate), found["machine"]),
        "Step, s": f"{statistics.median(own['step_s']):.3g}",
        "Predicted, s": f"{seconds:.3g}" if (seconds := predicted_s(own["layout"])) else "",
        "Speedup over": ", ".join(speedups),
    }


def tiny(setting: Setting) -> Setting:
    return replace(setting, shape=TINY)


BENCHMARK = Benchmark("every_host", SETTINGS, measure, row, tiny)

if __name__ == "__main__":
    run_main(lambda: BENCHMARK.main(__doc__))
