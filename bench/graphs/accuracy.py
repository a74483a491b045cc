"""Test accuracy of every method over several seeds, with each model's default recipe."""

import argparse
import statistics
import sys
import tempfile
from pathlib import Path

from runner.processes import Processes
from runner.program import Millrace, Tables
from runner.tables import span, table

GCN = {"name": "gcn"}
GCNII = {"name": "gcnii", "layers": 16}
# Sampling has no default recipe for the number of epochs.
SAMPLED = {"batch": 128, "epochs": 100, "eval_every_epochs": 0, "checkpoint_every_epochs": 0}
CASES: dict[str, Tables] = {
    "gcn-one": {"model": GCN, "parallel": {"workers": 1}},
    "gcn-partition": {"model": GCN, "parallel": {"workers": 4, "graph": "partition"}},
    "gcn-pipegcn": {"model": GCN, "parallel": {"workers": 4, "graph": "pipegcn"}},
    "gcn-bgl": {"model": GCN, "parallel": {"workers": 2, "graph": "bgl"}, "train": SAMPLED},
    "gcnii-one": {"model": GCNII, "parallel": {"workers": 1}},
    "gcnii-gnnpipe": {"model": GCNII, "parallel": {"workers": 2, "graph": "gnnpipe"}},
}


def accuracy(millrace: Millrace, args: argparse.Namespace) -> str:
    rows = {}
    for name in args.cases:
        case = CASES[name] | {"data": {"name": "graph", "path": str(args.path.absolute())}}
        train = {"epochs": args.gcnii_epochs} if case["model"] is GCNII else case.get("train", {})
        percents = []
        for seed in range(1, args.seeds + 1):
            share, steps = _train(millrace, case | {"train": train | {"seed": seed}})
            percents.append(100 * share)
            print(f"{name}, seed {seed}: {percents[-1]:.1f}%", file=sys.stderr, flush=True)
        rows[name] = {
            "workers": str(case["parallel"]["workers"]),
            "steps": str(steps),
            "mean": f"{statistics.mean(percents):.2f}",
            "standard deviation": f"{statistics.stdev(percents):.2f}" if len(percents) > 1 else "-",
            "range": span(percents, ".1f"),
        }
    return table(
        f"Test accuracy on {args.path.name} after the last step, in %, over {args.seeds} seeds", rows, "case"
    )


def _train(millrace: Millrace, tables: Tables) -> tuple[float, int]:
    with (
        tempfile.TemporaryDirectory() as scratch,
        Processes(millrace.jobs(tables, Path(scratch)), millrace.log, millrace.timeout_s) as processes,
    ):
        done = next(event for event in processes.events() if event["event"] == "done")
    return done["accuracy"], done["steps"]
