"""Chooses each side's batch, and times its steps under the testbed's limits. Needs an idle machine."""

import statistics
import time
from collections.abc import Mapping
from functools import partial
from typing import Any

from runner.pairs import alternate

from .cluster import FIRST_STEPS, Hosts
from .design import Setup, Side, System, Testbed

_CORRECTING_STEPS = 6  # more, in which the one line corrects its plan

Candidates = Mapping[Setup, float]  # the tuning seed's steps to the target, by ascending batch


def _start(hosts: Hosts, setup: Setup) -> dict[str, Any]:
    """Makes the first steps. Only a side that measures the hosts needs their limits for that."""
    hosts.lift_limits()
    if setup.side.plans_itself:
        hosts.ask(setup, "preload")
        hosts.limit()
    losses = hosts.train(setup, FIRST_STEPS + (_CORRECTING_STEPS if setup.side.plans_itself else 0))
    hosts.limit()
    return {"batch": setup.batch, "first_losses": losses[:FIRST_STEPS]}


def take_turn(hosts: Hosts, setup: Setup) -> dict[str, float]:
    """Returns the slowest process's mean step, and the time of its exchange if the system traces that."""
    side = setup.side
    first, last = side.untimed_steps, side.untimed_steps + side.timed_steps
    drains = not side.has_flush and side.system is System.TRAINER
    replies = hosts.ask(setup, "train", last + (side.untimed_steps if drains else 0))
    clocks = [reply["times_s"] for reply in replies if len(reply["times_s"]) > last]
    step_s = max(each[last] - each[first] for each in clocks) / side.timed_steps
    if not side.has_flush and not drains:
        time.sleep(step_s)  # its last backward passes would slow down the next side
    exchanges = [each for reply in replies for each in reply.get("exchanges_s", ())]
    return {"step_s": step_s} | ({"exchange_s": statistics.median(exchanges)} if exchanges else {})


def _close(hosts: Hosts, setup: Setup) -> None:
    hosts.lift_limits()
    hosts.ask(setup, "close")


def choose_batch(hosts: Hosts, candidates: Candidates) -> tuple[Setup, dict[str, Any]]:
    """Times one turn of each candidate, and leaves the one resident that reaches the target soonest."""
    starts, step_s = {}, dict[Setup, float]()
    resident: list[Setup] = []
    for setup, steps in candidates.items():
        if any(candidates[smaller] <= steps for smaller in step_s):
            continue
        starts[setup] = _start(hosts, setup)
        step_s[setup] = take_turn(hosts, setup)["step_s"]
        print(f"{setup.side.name}, batch {setup.batch}: {steps:.1f} x {step_s[setup]:.3f} s", flush=True)
        resident = sorted([*resident, setup], key=lambda each: candidates[each] * step_s[each])
        if len(resident) > 1:
            _close(hosts, resident.pop())
    (best,) = resident
    return best, starts[best] | {"screened_step_s": {str(each.batch): step_s[each] for each in step_s}}


def time_sides(testbed: Testbed, candidates: Mapping[Side, Candidates], rounds: int) -> dict[str, Any]:
    """Returns a record per side. The sides stay resident, and take turns."""
    setups, records = {}, {}
    with Hosts(testbed) as hosts:
        # Every process of a Trainer converts the whole model, so these start while memory is plentiful.
        for side in sorted(candidates, key=lambda side: side.system is not System.TRAINER):
            setups[side.name], records[side.name] = choose_batch(hosts, candidates[side])
        hosts.limit()
        turns = alternate({name: partial(take_turn, hosts, setup) for name, setup in setups.items()}, rounds)
        hosts.lift_limits()
        # The sides end with their processes. Closing a Trainer beside the others would need too much memory.
        for name, setup in setups.items():
            records[name] |= {"turns": turns[name], "layout": hosts.ask(setup, "layout")[0]}
    return records
