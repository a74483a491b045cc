"""Times ``generate`` on the hosts and in eager PyTorch on one core, and counts Millrace's waits and bytes."""

import argparse
import contextlib
import statistics
from functools import partial
from operator import itemgetter
from typing import Any

from runner.hosts import Network, plan_rows
from runner.pairs import alternate, paired_ratios
from runner.processes import RunError
from runner.resident import ResidentJob
from runner.tables import times

from .shapes import Shape


def _measure(network: Network, job: ResidentJob, message: object = None) -> dict[str, Any]:
    before = network.sent_bytes()
    (reply,) = job.ask(message)
    return {**reply, "sent_bytes": network.sent_bytes() - before}


def _compare(args: argparse.Namespace, network: Network, shape: Shape, lora: bool) -> dict[str, Any]:
    hosts, jobs = len(network.spaces), {}
    setup: dict[str, Any] = {"script": "generate", "shape": shape, "tokens": args.tokens, "lora": lora}
    setup["speeds"] = [1.0] * hosts if args.equal_speeds else None
    with contextlib.ExitStack() as stack:
        for name, is_millrace in (("millrace", True), ("torch-one", False)):
            jobs[name] = stack.enter_context(network.job(hosts if is_millrace else 1, is_millrace))
            jobs[name].ask(setup | {"is_millrace": is_millrace})  # sends the weights
        print(plan_rows(jobs["millrace"]), end="")
        runs = alternate({name: partial(_measure, network, job) for name, job in jobs.items()}, args.rounds)
        saved = _measure(network, jobs["millrace"], "save")["sent_bytes"] if lora else None
    pairs = list(zip(runs["millrace"], runs["torch-one"], strict=True))
    if any(ours["tokens"] != theirs["tokens"] for ours, theirs in pairs):
        raise RunError(f"the generated tokens differ: {pairs}")

    def per_token(name: str, key: str) -> float:
        return float(statistics.median(run[key] for run in runs[name]) / args.tokens)

    ratios = paired_ratios(runs["millrace"], runs["torch-one"], itemgetter("seconds"))
    print(
        f"{'with' if lora else 'without'} LoRA: {1 / per_token('millrace', 'seconds'):.2f} tokens/s, and "
        f"{1 / per_token('torch-one', 'seconds'):.2f} in eager PyTorch: {times(ratios)}\n"
        f"  per token: {per_token('millrace', 'waits') / (hosts - 1):.2f} waits per worker, "
        f"{per_token('millrace', 'sent_bytes') / 1e3:.0f} kB on the links, "
        f"{per_token('millrace', 'cpu_s') * 1e3:.0f} ms of CPU time in the script, and "
        f"{per_token('torch-one', 'cpu_s') * 1e3:.0f} ms in eager PyTorch",
        flush=True,
    )
    if saved is not None:
        print(f"  saving the adapter: {saved / 1e3:.0f} kB on the links", flush=True)
    return {"runs": runs, "saving_bytes": saved}


def run(args: argparse.Namespace, network: Network, shape: Shape) -> dict[str, Any]:
    with network.job(1, is_millrace=False) as job:
        job.ask({"script": "create", "shape": shape})
    return {name: _compare(args, network, shape, lora) for name, lora in (("plain", False), ("lora", True))}
