"""Measures each host's peak memory and the links' bytes, in full training with saving and resuming."""

import argparse
import contextlib
import shutil
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from typing import Any

from runner.hosts import Network, plan_rows
from runner.memory import memory_bytes
from runner.pairs import check_losses
from runner.resident import ResidentJob
from runner.tables import Row, table

from .shapes import Shape
from .speed import LOSS_TOLERANCE

STATE_BYTES = 16  # per parameter: itself, its gradient and two moments
SAMPLING_S = 0.01  # the kernel keeps no peak of anonymous memory


def _held_bytes(processes: list[int]) -> int:
    """Sums their anonymous and shared memory."""
    total = 0
    for process in processes:
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            total += memory_bytes(process, "RssAnon|RssShmem")
    return total


def _phases(network: Network, job: ResidentJob, setup: object) -> Iterator[dict[str, Any]]:
    """Yields what the script reports after its imports, with the peaks and the bytes sent in that phase.

    Only the script's imports are subtracted. A worker's figure is all that its host's processes hold.
    """
    hosts = range(len(network.spaces))
    job.ask(setup)
    imports = [_held_bytes(network.processes(0))] + [0] * len(hosts[1:])
    with ThreadPoolExecutor(1) as pool:
        while True:
            processes, peaks, sent = list(map(network.processes, hosts)), imports, network.sent_bytes()
            replies = pool.submit(job.ask, None)
            while wait([replies], SAMPLING_S).not_done:
                peaks = list(map(max, peaks, map(_held_bytes, processes)))
            if not (reply := replies.result()[0]):
                return
            above = [peak - base for peak, base in zip(peaks, imports, strict=True)]
            yield reply | {"peak_bytes": above, "sent_bytes": network.sent_bytes() - sent}


def _row(phase: dict[str, Any], state_bytes: int) -> Row:
    return {
        "peak MB by host": ", ".join(f"{each / 1e6:.0f}" for each in phase["peak_bytes"]),
        "largest share of the state": f"{max(phase['peak_bytes']) / state_bytes:.3f}",
        "sent MB": f"{phase['sent_bytes'] / 1e6:.2f}",
    }


def run(args: argparse.Namespace, network: Network, shape: Shape) -> dict[str, Any]:
    hosts, state_bytes = len(network.spaces), STATE_BYTES * shape.parameters
    boundary_bytes = 2 * hosts * shape.activation_bytes  # a ring, forward and backward
    with network.job(1, is_millrace=False) as job:
        job.ask({"script": "create", "shape": shape})
    print(
        f"training state {state_bytes / 1e6:.0f} MB; boundary tensors {boundary_bytes / 1e6:.2f} MB per step"
    )
    speeds = [1.0] * hosts if args.equal_speeds else None
    phases: dict[str, dict[str, Any]] = {}
    for script in ("train-and-save", "resume", "trainer-resume"):
        with network.job(hosts, is_millrace=True) as job:
            for phase in _phases(network, job, {"script": script, "shape": shape, "speeds": speeds}):
                phases.setdefault(script, {})[phase["phase"]] = phase
            rows = {name: _row(phase, state_bytes) for name, phase in phases[script].items()}
            print(table(f"\n{script}", rows, "phase"), plan_rows(job), sep="\n", end="", flush=True)
        shutil.rmtree(network.folder_of(0) / "model", ignore_errors=True)
    steps = [name for name, phase in phases["resume"].items() if "loss" in phase]
    losses = [[phases[script][name]["loss"] for name in steps] for script in ("train-and-save", "resume")]
    check_losses(losses, LOSS_TOLERANCE)
    return {"state_bytes": state_bytes, "boundary_bytes": boundary_bytes, "phases": phases}
