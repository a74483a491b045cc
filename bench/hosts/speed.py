"""Times training steps. All sides stay resident, and take turns step by step."""

import argparse
import contextlib
import statistics
import time
from functools import partial
from typing import Any, NamedTuple

from runner.delay import delayed
from runner.hosts import Network, plan_rows
from runner.pairs import alternate, check_losses, paired_ratios
from runner.resident import ResidentJob
from runner.tables import table, times

from .shapes import Shape

LOSS_TOLERANCE = 1e-4  # relative; the sides differ in the order of float32 sums


class Side(NamedTuple):
    hosts: int
    is_millrace: bool
    workloads: tuple[str, ...]


WORKLOADS = ("full", "sft-lora")
SIDES = {
    "millrace": Side(2, True, WORKLOADS),
    "millrace-one": Side(1, True, WORKLOADS),
    "torch-one": Side(1, False, WORKLOADS),
    "pipeline": Side(2, False, ("full",)),
    "pipeline-v": Side(2, False, ("full",)),
    "fsdp2": Side(2, False, ("full",)),
    "ddp": Side(2, False, ("sft-lora",)),
}


class _Turns:
    """Runs one step of a side at a time, and compares its loss with that of the first side to get there."""

    def __init__(self) -> None:
        self.losses: dict[str, list[float]] = {}

    def step_s(self, name: str, job: ResidentJob, message: object = None) -> float:
        start_s = time.perf_counter()
        replies = job.ask(message)
        seconds = time.perf_counter() - start_s
        loss = statistics.mean(reply["loss"] for reply in replies if "loss" in reply)
        own = self.losses.setdefault(name, [])
        own.append(loss)
        notes = "".join({f"; {reply['note']}" for reply in replies if "note" in reply})
        print(f"{name}, step {len(own)}: {seconds:.2f} s, loss {loss:.5f}{notes}", flush=True)
        first = next(each[len(own) - 1] for each in self.losses.values() if len(each) >= len(own))
        check_losses([[first], [loss]], LOSS_TOLERANCE)
        return seconds


def _setups(args: argparse.Namespace, shape: Shape) -> dict[str, dict[str, Any]]:
    common: dict[str, Any] = {"script": args.workload, "shape": shape, "compile": args.compile}
    setups: dict[str, dict[str, Any]] = {
        name: common | {"side": name, "is_millrace": SIDES[name].is_millrace} for name in args.sides
    }
    for speed in args.assumed_speeds:
        setups[f"millrace@{speed}"] = common | {
            "side": "millrace",
            "is_millrace": True,
            "speeds": [1.0, speed],
        }
    return setups


def run(args: argparse.Namespace, network: Network, shape: Shape) -> dict[str, Any]:
    turns, jobs = _Turns(), {}
    with contextlib.ExitStack() as stack:
        if args.round_trip_ms:
            stack.enter_context(delayed(network.spaces, args.rate, args.round_trip_ms / 1e3))
        if args.half_speed:
            stack.enter_context(network.at_half_speed(1))
        for name, setup in _setups(args, shape).items():
            side = SIDES[setup["side"]]
            jobs[name] = job = stack.enter_context(network.job(side.hosts, side.is_millrace))
            for message in [setup] + [None] * (args.warmup - 1):
                turns.step_s(name, job, message)
            print(plan_rows(job), end="", flush=True)
        seconds = alternate(
            {name: partial(turns.step_s, name, job) for name, job in jobs.items()}, args.rounds
        )
    first, *_ = seconds
    rows = {
        name: {
            "step, s": f"{statistics.median(own):.2f}",
            f"speed of {first} over it": times(paired_ratios(seconds[first], own)),
        }
        for name, own in seconds.items()
    }
    print(table("", rows, "side"))
    return {"step_s": seconds, "losses": turns.losses}
