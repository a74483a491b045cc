#!/usr/bin/env python3
"""Times the sweep's models by operator, with `parallelize` and in eager PyTorch, and ranks the operators.

Each model trains in a new process, with an empty cache. An operator's time includes that of the operators
that it calls. Times under the profiler are too long for small operators: against_pytorch.py measures speed.
"""

import importlib
import os
import statistics
import tempfile
import time
from collections import Counter
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import torch
from runner.command import Parser, run_main
from runner.pairs import alternate
from runner.processes import RunError, call
from runner.results import save_results
from runner.tables import table
from speed.tasks import Task, make_task, trained_parameters
from speed.workloads import SWEEP, WORKLOADS

import millrace

PRODUCTS = (
    "mm",
    "linear",
    "conv",
    "attention",
    "lstm",
    "gru",
    "rnn",
    "product",
    "accumulate_groups",
    "chunked",
)
NOT_OPERATORS = "(between operators)"
TIMEOUT_S = 600


def stepper(task: Task) -> Callable[[], float]:
    """Returns a function that trains on one batch, and returns the seconds."""
    optimizer, batch = task.optimizer(trained_parameters(task), fused=True), task.batches()[0]

    def step() -> float:
        start = time.perf_counter()
        optimizer.zero_grad()
        task(*batch).backward()
        optimizer.step()
        return time.perf_counter() - start

    return step


def operator_seconds(step: Callable[[], float], workers: int) -> dict[str, float]:
    """Of one step. Workers run at once, so their operators count as the mean over them."""
    all_threads = torch.profiler._ExperimentalConfig(profile_all_threads=True)  # type: ignore[attr-defined]
    with torch.profiler.profile(experimental_config=all_threads) as profile:
        total = step()
    seconds: Any = Counter()
    ends_us: Any = Counter()  # of each thread's last operator
    for event in sorted(profile.events() or [], key=lambda event: event.time_range.start):
        if (
            event.name.startswith(("aten::", "millrace::"))
            and event.time_range.start >= ends_us[event.thread]
        ):
            ends_us[event.thread] = event.time_range.end
            share = 1 if "fused_" in event.name and "adam" in event.name else workers
            seconds[event.name] += event.time_range.elapsed_us() / 1e6 / share
    return dict(seconds) | {NOT_OPERATORS: total - seconds.total()}


def measure(name: str) -> dict[str, Any]:
    eager, ours = make_task(WORKLOADS[name]), make_task(WORKLOADS[name])
    steps = {"eager": stepper(eager), "millrace": stepper(ours)}
    with tempfile.TemporaryDirectory() as cache:
        os.environ["MILLRACE_CACHE"] = cache
        start = time.perf_counter()
        millrace.parallelize(ours.model, verbose=False)
        steps["millrace"]()
        first_s = time.perf_counter() - start
        seconds = alternate(steps, 4)
        ran = millrace.explain(ours.model)
        workers = {"eager": 1, "millrace": max(1, ran.stages * ran.replicas)}
        return {
            "first_loss_s": first_s,
            "layout": f"{ran.stages} x {ran.replicas}, {ran.native_share:.0%} native",
            "step_s": {side: statistics.median(times[1:]) for side, times in seconds.items()},
            "operators": {side: operator_seconds(step, workers[side]) for side, step in steps.items()},
        }


def shares_outside_products(seconds: dict[str, float]) -> dict[str, float]:
    total = sum(seconds.values())
    return {
        name: own / total
        for name, own in seconds.items()
        if not any(word in name.replace("gamma", "").replace("common", "") for word in PRODUCTS)
    }


def render(results: dict[str, dict[str, Any]]) -> str:
    rows, totals = {}, {side: dict[str, dict[str, float]]() for side in ("millrace", "eager")}
    for name, found in results.items():
        for side, by_operator in totals.items():
            for operator, share in shares_outside_products(found["operators"][side]).items():
                by_operator.setdefault(operator, {})[name] = share
        shares = shares_outside_products(found["operators"]["millrace"])
        largest = sorted(shares, key=shares.__getitem__, reverse=True)[:4]
        rows[name] = {
            "eager, ms": f"{found['step_s']['eager'] * 1e3:.0f}",
            "ratio": f"{found['step_s']['eager'] / found['step_s']['millrace']:.2f}",
            "first loss, s": f"{found['first_loss_s']:.1f}",
            "stages x replicas": found["layout"],
            "outside products": f"{sum(shares.values()):.0%}",
            "largest": ", ".join(f"{each.rpartition(':')[2]} {shares[each]:.0%}" for each in largest),
        }
    sections = [table("By model", rows, pad=False)]
    for side, by_operator in totals.items():
        ranked = sorted(by_operator.items(), key=lambda item: sum(item[1].values()), reverse=True)[:20]
        rows = {
            operator: {
                "mean share": f"{sum(shares.values()) / len(results):.1%}",
                "largest share": "{1:.0%} ({0})".format(*max(shares.items(), key=lambda item: item[1])),
            }
            for operator, shares in ranked
        }
        sections.append(table(f"Time outside products: {side}", rows, "operator", pad=False))
    return "\n\n".join(sections)


def main() -> None:
    parser = Parser(__doc__)
    converted = [name for name, each in WORKLOADS.items() if not each.builtin]
    parser.add_argument("--workloads", nargs="+", choices=converted, default=SWEEP, metavar="NAME")
    parser.add_json()
    args = parser.parse_args()
    results = {}
    with tempfile.TemporaryDirectory() as folder:
        for name in args.workloads:
            for module in ("torch._dynamo", WORKLOADS[name].library):
                importlib.import_module(module)
            try:
                results[name] = call(partial(measure, name), Path(folder, "log"), TIMEOUT_S)
            except RunError as error:
                print(f"{name} failed: {error}\n{Path(folder, 'log').read_text()[-2000:]}", flush=True)
            save_results(args.json, results)
    print(render(results) if results else "No model ran.")
    raise SystemExit(len(results) < len(args.workloads))


if __name__ == "__main__":
    run_main(main)
