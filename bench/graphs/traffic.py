"""Time and bytes of the full-graph methods, for gcnii in two processes on a rate-limited link."""

import argparse
import json
import re
import sys
import tempfile
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from runner.links import link_bytes, linked_namespaces
from runner.pairs import alternate, paired_ratios
from runner.processes import Processes, RunError
from runner.program import Millrace, Tables, payload_bytes
from runner.tables import Row, spread, table

METHODS = ["partition", "pipegcn", "gnnpipe"]
FLOAT_BYTES = 4


@dataclass(frozen=True)
class LinkRun:
    step_s: float
    predicted_s: float
    halo_nodes: int
    payload_bytes: float  # per step, from the trace
    link_bytes: float  # per step, from the kernel's counters: with headers and the all-reduce


def link(millrace: Millrace, args: argparse.Namespace) -> str:
    with linked_namespaces(args.rate) as spaces:
        measures = {method: partial(_measure, millrace, method, spaces, args) for method in METHODS}
        runs = alternate(measures, args.rounds)
    rows = {method: _row(method, runs, args) for method in METHODS}
    replication = 1 + runs["partition"][0].halo_nodes / args.nodes
    title = (
        f"gcnii with {args.layers} layers of {args.width} on {args.nodes:,} nodes at {args.rate}; "
        f"two partitions have replication factor {replication:.2f}. Bytes are per step"
    )
    return table(title, rows, "method")


def formula_bytes(method: str, nodes: int, halo_nodes: int, layers: int, width: int) -> int:
    """Forward and backward. Two tensors cross gnnpipe's cut: a layer's output, and the projection's."""
    rows = 2 * nodes if method == "gnnpipe" else layers * halo_nodes
    return 2 * rows * width * FLOAT_BYTES


def halo_nodes(summary: str) -> int:
    """Of two partitions together. The summary of a run gives the least and the most, or one number."""
    found = re.search(r"and ([\d,]+)(?: to ([\d,]+))? halo nodes each", summary)
    if found is None:
        raise RunError("the output of `millrace train` has no count of halo nodes")
    return sum(int(count.replace(",", "")) for count in (found[1], found[2] or found[1]))


def _row(method: str, runs: dict[str, list[LinkRun]], args: argparse.Namespace) -> Row:
    last, baseline = runs[method][-1], runs["partition"][-1]
    formula = formula_bytes(method, args.nodes, last.halo_nodes, args.layers, args.width)
    return {
        "s per step": spread((run.step_s for run in runs[method]), ".3f"),
        "predicted": f"{last.predicted_s:.3f}",
        "speed over partition": spread(
            paired_ratios(runs[method], runs["partition"], lambda run: run.step_s)
        ),
        "bytes sent": f"{last.payload_bytes:,.0f}",
        "formula": f"{formula:,}",
        "equal": "yes" if all(run.payload_bytes == formula for run in runs[method]) else "NO",
        "saving": f"{baseline.payload_bytes / last.payload_bytes:.2f}x",
        "bytes on the link": f"{last.link_bytes:,.0f}",
    }


def _measure(millrace: Millrace, method: str, spaces: list[str], args: argparse.Namespace) -> LinkRun:
    tables: Tables = {
        "model": {"name": "gcnii", "layers": args.layers, "width": args.width},
        "data": {"name": "communities", "nodes": args.nodes, "mixing": args.mixing},
        "parallel": {"workers": 2, "graph": method},
        "train": {"epochs": args.steps},
    }
    with tempfile.TemporaryDirectory() as scratch:
        jobs = millrace.jobs(tables, Path(scratch), len(spaces), spaces)
        with Processes(jobs, millrace.log, millrace.timeout_s) as processes:
            counts = []
            for event in processes.events():
                if event["event"] == "step":
                    counts.append(link_bytes(spaces[0], "rx", "tx"))
                elif event["event"] == "done":
                    break
            processes.wait()
        trace, prediction = (
            json.loads(Path(scratch, "run", name).read_text()) for name in ("trace.json", "prediction.json")
        )
    print(f"{method}: {trace['step_s']:.3f} s per step", file=sys.stderr, flush=True)
    return LinkRun(
        step_s=trace["step_s"],
        predicted_s=prediction["step_s"],
        halo_nodes=0 if method == "gnnpipe" else halo_nodes(millrace.log.read_text()),
        payload_bytes=payload_bytes(trace),
        link_bytes=(counts[-2] - counts[0]) / (len(counts) - 2),  # the evaluation follows the last step
    )
