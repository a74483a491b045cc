"""Speed and memory of full-graph GraphSAGE, in Millrace and in PyTorch Geometric."""

import argparse
import importlib
import statistics
import sys
import tempfile
from collections.abc import Sequence
from dataclasses import asdict
from functools import partial
from pathlib import Path

from runner.pairs import alternate, paired_ratios
from runner.processes import Job, call
from runner.program import Millrace, Tables
from runner.tables import Row, spread, table
from runner.timing import Run, time_training

from . import pyg
from .datasets import write_communities, write_wordnet

CORES = 2


class Contest:
    """Times one model on one file. A step counts as one sample."""

    def __init__(self, millrace: Millrace, file: Path, args: argparse.Namespace) -> None:
        self._millrace, self._file, self._seconds = millrace, file, args.seconds
        self._model = pyg.GraphSage(args.layers, args.width, args.dropout)
        try:
            pyg.import_geometric()  # once, for all forked runs
            importlib.import_module("torch._dynamo")  # which every optimizer imports
        except ImportError as error:
            sys.exit(f"{error}; run `pip install torch_geometric`, or add it to PYTHONPATH")

    def millrace(self, method: str, processes: int = 1) -> Run:
        tables: Tables = {
            "model": {"name": "graphsage", **asdict(self._model)},
            "data": {"name": "graph", "path": str(self._file), "normalize": "none"},
            "parallel": {"workers": CORES, "graph": method},
            "train": {"epochs": 1_000_000},
        }
        with tempfile.TemporaryDirectory() as scratch:
            return self._time(method, self._millrace.jobs(tables, Path(scratch), processes))

    def pyg(self, setup: str) -> Run:
        job = partial(pyg.train, self._file, self._model, pyg.SETUPS[setup], CORES)
        return self._time(f"PyG {setup}", [job])

    def _time(self, label: str, jobs: Sequence[Job]) -> Run:
        run = time_training(jobs, self._seconds, self._millrace.log, self._millrace.timeout_s)
        print(f"{label}: {step_s(run):.3f} s per step", file=sys.stderr, flush=True)
        return run


def step_s(run: Run) -> float:
    return 1 / run.samples_per_s


def megabytes(count: float) -> str:
    return f"{count / 1e6:,.0f}"


def wordnet(millrace: Millrace, args: argparse.Namespace) -> str:
    with tempfile.TemporaryDirectory() as scratch:
        file = Path(scratch, "wordnet.safetensors")
        call(partial(write_wordnet, file, args.path, args.features), millrace.log, millrace.timeout_s)
        contest = Contest(millrace, file, args)
        setups = args.setups
        setup = min(setups, key=lambda name: step_s(contest.pyg(name))) if len(setups) > 1 else setups[0]
        measures = {method: partial(contest.millrace, method) for method in args.methods}
        ours = alternate(measures | {"PyG": partial(contest.pyg, setup)}, args.rounds)
    theirs = ours.pop("PyG")
    rows = {
        name: {
            "s per step": spread(map(step_s, runs), ".3f"),
            "speed over PyG": spread(paired_ratios(runs, theirs, step_s)),
            "peak MB": megabytes(statistics.median(run.peak_bytes for run in runs)),
        }
        for name, runs in ({f"PyG {setup}": theirs} | ours).items()
    }
    return table(f"WordNet, {_describe(args)}: median (range) of {args.rounds} rounds", rows, "system")


def scale(millrace: Millrace, args: argparse.Namespace) -> str:
    runs: dict[str, dict[int, Run]] = {}  # by system and nodes
    for nodes in sorted(args.nodes):
        with tempfile.TemporaryDirectory() as scratch:
            file = Path(scratch, "communities.safetensors")
            call(partial(write_communities, file, nodes, args.features), millrace.log, millrace.timeout_s)
            contest = Contest(millrace, file, args)
            for method in args.methods:
                runs.setdefault(method, {})[nodes] = contest.millrace(method, processes=CORES)
            if args.one_process:
                runs.setdefault("partition in threads", {})[nodes] = contest.millrace("partition")
            for setup in args.setups:
                runs.setdefault(f"PyG {setup}", {})[nodes] = contest.pyg(setup)
    rows = {
        f"{system}, {nodes:,}": _scale_row(run, sizes[min(sizes)])
        for system, sizes in runs.items()
        for nodes, run in sizes.items()
    }
    return table(f"Random communities, {_describe(args)}", rows, "system, nodes")


def _scale_row(run: Run, smallest: Run) -> Row:
    return {
        "s per step": f"{step_s(run):.3f}",
        "time growth": f"{step_s(run) / step_s(smallest):.1f}x",
        "peak MB per process": " + ".join(map(megabytes, run.process_peak_bytes)),
        "memory growth": f"{run.peak_bytes / smallest.peak_bytes:.1f}x",
        "s to the first step's end": f"{run.first_loss_s:.1f}",
    }


def _describe(args: argparse.Namespace) -> str:
    return f"{args.features} features, {args.layers} GraphSAGE layers of {args.width}, dropout {args.dropout}"
