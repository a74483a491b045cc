#!/usr/bin/env python3
"""Times whole runs on several hosts, from the command to the last step, and rewrites their table.

The hosts are those of every_host.py, and so are the requirements. Each run starts new processes with empty
caches, under their quotas. The sides take turns. Without a setting, it only writes the table.
"""

import contextlib
import itertools
import statistics
import tempfile
import time
from functools import partial
from pathlib import Path
from typing import Any

import every_host
from hosts.settings import WHOLE_RUNS, Setting, Side
from runner.command import run_main
from runner.hosts import Network
from runner.limits import CpuQuota, cpu_quota
from runner.links import linked_namespaces, set_rate_of_host
from runner.pairs import alternate, check_losses, speedup
from runner.resident import ResidentJob
from runner.results import describe_machine
from runner.settings_table import Benchmark
from runner.tables import Row

SLOWDOWN = 4
SETTLED_STEP = 10  # a later move of weights is late


def steps_with_slowdown(
    job: ResidentJob, spaces: list[str], quota: CpuQuota, setting: Setting
) -> dict[str, Any]:
    """Returns one reply for all steps, with the number of slow steps before Millrace has named the cause."""
    (reply,), host = job.ask(setting.steps // 2), len(spaces) - 1
    if setting.slows == "host":
        quota.limit(setting.sides["Millrace"].cores[host] / SLOWDOWN)
    else:
        set_rate_of_host(spaces, host, f"{float(str(setting.rate).removesuffix('mbit')) / SLOWDOWN}mbit")
    name = f"host{host} has slowed" if setting.slows == "host" else f"host{host}'s link has slowed"
    for step in range(1, setting.steps // 2 + 1):
        (later,) = job.ask(1)
        reply |= {key: reply[key] + later[key] for key in ("seconds", "losses", "moves")}
        reply |= {"layout": later["layout"]} | (
            {"named_after": reply.get("named_after", step)} if name in job.log() else {}
        )
    return dict(reply)


def run_once(spaces: list[str], setting: Setting, side: Side, folder: Path) -> dict[str, Any]:
    """Returns when each step has ended, in seconds since the command."""
    with contextlib.ExitStack() as stack:
        network = Network(spaces, Path(stack.enter_context(tempfile.TemporaryDirectory(dir=folder))))
        quotas = [stack.enter_context(cpu_quota(f"whole{host}")) for host in range(len(side.cores))]
        for quota, cores in zip(quotas, side.cores, strict=True):
            quota.limit(cores)
        start_s = time.perf_counter()
        job = stack.enter_context(network.job(len(quotas), side.kind == "millrace", quotas))
        job.ask(every_host.setup_of(setting, side))
        replies = (
            [steps_with_slowdown(job, spaces, quotas[-1], setting)]
            if setting.slows
            else job.ask(setting.steps)
        )
        for quota in quotas:
            quota.lift()
    last = max(replies, key=lambda reply: reply["start_s"] + sum(reply["seconds"]))
    _, *ends_s = itertools.accumulate(last["seconds"], initial=last["start_s"] - start_s)
    losses = every_host.mean_losses(replies)
    print(f"{side.kind}: {ends_s[0]:.1f} s to the first step, {ends_s[-1]:.1f} s to the last", flush=True)
    return {"ends_s": [round(each, 2) for each in ends_s], "losses": losses} | {
        key: last[key] for key in ("layout", "moves", "named_after") if key in last
    }


def measure(setting: Setting, rounds: int, folder: Path) -> dict[str, Any]:
    hosts = max(len(side.cores) for side in setting.sides.values())
    assert setting.rate is not None
    with linked_namespaces(setting.rate, hosts) as spaces:
        turns = {
            name: partial(run_once, spaces, setting, side, folder) for name, side in setting.sides.items()
        }
        runs = alternate(turns, rounds)
    check_losses([run.pop("losses") for own in runs.values() for run in own], every_host.LOSS_TOLERANCE)
    return {"machine": describe_machine(), "sides": runs}


def row(setting: Setting, found: dict[str, Any]) -> Row:
    (first, own), *others = found["sides"].items()

    def ends_s(runs: list[dict[str, Any]], step: int) -> list[float]:
        return [run["ends_s"][step] for run in runs]

    speedups = [f"{name} {speedup(ends_s(own, -1), ends_s(runs, -1)):.2f}" for name, runs in others]
    if setting.slows:
        named = [run["named_after"] for run in own if "named_after" in run]
        speedups.append(f"(named after {max(named)} steps)" if len(named) == len(own) else "(not named)")
    hosts = every_host.describe_hosts(setting.sides[first].cores, setting.rate, found["machine"])
    return {
        "Training": setting.title,
        "Hosts (cores each)": hosts,
        "Runs": str(len(own)),
        "Third step, s": f"{statistics.median(ends_s(own, 2)):.0f}",
        "Last step, s": f"{statistics.median(ends_s(own, -1)):.0f}",
        "Late moves": str(sum(step > SETTLED_STEP for run in own for step in run["moves"])),
        "Speedup over": ", ".join(speedups),
    }


BENCHMARK = Benchmark("whole_runs", WHOLE_RUNS, measure, row, every_host.tiny)

if __name__ == "__main__":
    run_main(lambda: BENCHMARK.main(__doc__))
