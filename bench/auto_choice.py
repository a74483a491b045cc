#!/usr/bin/env python3
"""Compares Millrace's automatic choices with their alternatives, in alternating runs of builtin models.

layouts: planner `auto` and other synchronous layouts of two workers, each beside its prediction. An
undisturbed step is what `millrace replay` says the quickest run would have taken on an idle machine.
collectives: `collective = "fastest"` and each collective by name, on two hosts. Needs root, ip and tc.
"""

import argparse
import itertools
import json
import shutil
import statistics
import sys
import tempfile
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import NamedTuple, TypeVar

from experiments.harness.context import Context, Settings, scratch_context
from runner.command import Parser, run_main
from runner.links import linked_namespaces
from runner.pairs import alternate, paired_ratios
from runner.processes import RunError
from runner.program import ROOT, Tables
from runner.tables import Row, spread, table, times
from two_hosts import add_engine, run_on

IMAGES: Tables = {"data": {"name": "synthetic", "samples": 8192}, "train": {"batch": 64}}
TEXT: Tables = {"data": {"name": "text", "length": 64}, "train": {"batch": 16}}
MODELS: dict[str, Tables] = {
    "mlp": IMAGES | {"model": {"name": "mlp", "depth": 6, "width": 1024}},
    "lenet": IMAGES | {"model": {"name": "lenet"}},
    "resnet18": IMAGES | {"model": {"name": "resnet18", "width": 16}},
    "vgg11": IMAGES | {"model": {"name": "vgg11", "width": 16}},
    "gpt": TEXT | {"model": {"name": "gpt", "layers": 4, "width": 128, "heads": 4, "length": 64}},
}
WITH_BATCH_NORM = ("resnet18", "vgg11")  # several microbatches would change their result
IN_PROCESSES = "data parallel, 2 processes"
# Data parallelism on a model of 1 MB, whose step is nearly all reduction.
REDUCING = ["model.depth=3", "model.width=256", "train.batch=8", "parallel.plan=data-parallel"]
REDUCING += ["parallel.stages=1", "parallel.microbatches=1"]


T = TypeVar("T")


class Timing(NamedTuple):
    predicted_s: float
    measured_s: float
    undisturbed_s: float
    plan: str


def take_turns(sides: Mapping[str, Callable[[], T]], rounds: int) -> dict[str, list[T]]:
    """Leaves out the alternatives that fail. The first side is the automatic choice, which must run."""
    failed = set()

    def attempt(name: str) -> list[T]:
        try:
            return [] if name in failed else [sides[name]()]
        except RunError as error:
            if name == next(iter(sides)):
                raise
            print(f"{name} is left out: {error}", file=sys.stderr, flush=True)
            failed.add(name)
            return []

    runs = alternate({name: partial(attempt, name) for name in sides}, rounds)
    return {name: [run for (run,) in own] for name, own in runs.items() if name not in failed}


def layouts_of(model: str) -> dict[str, Settings]:
    """Returns the keys of [parallel], by the layout's name."""
    replicated = {"plan": "data-parallel", "microbatches": 1}
    layouts: dict[str, Settings] = {
        "auto": {"plan": "auto"},
        "one worker": {"plan": "one", "microbatches": 1},
    }
    layouts |= {"data parallel": replicated, IN_PROCESSES: replicated}
    counts = [1] if model in WITH_BATCH_NORM else [2, 4, 8]
    for schedule, count in itertools.product(["gpipe", "1f1b", "zb-h1", "zb-v"], counts):
        keys = {"plan": "pipedream", "replicas": 1, "schedule": schedule, "microbatches": count}
        layouts[f"{schedule}, {count} microbatches"] = keys
    return layouts


def time_layout(context: Context, args: argparse.Namespace, model: str, layout: str) -> Timing:
    tables = MODELS[model] | {"parallel": {"workers": 2, **layouts_of(model)[layout]}}
    flags = ["--fresh"] * args.fresh + ["--processes=2"] * (layout == IN_PROCESSES)
    run = context.train(tables, {"train.epochs": 100, "train.max_steps": args.steps}, *flags)
    plan = run.read("plan.json")
    timing = Timing(
        run.read("prediction.json")["step_s"],
        run.step_s,
        context.json("replay", run.folder)["undisturbed_step_s"],
        ", ".join(f"{key} {plan[key]}" for key in ("planner", "schedule", "microbatches", "recompute")),
    )
    shutil.rmtree(run.folder)
    return timing


def layout_row(runs: list[Timing], auto: list[Timing]) -> Row:
    undisturbed_s, predicted_s = min(run.undisturbed_s for run in runs), min(run.predicted_s for run in runs)
    return {
        "predicted": f"{1e3 * statistics.median(run.predicted_s for run in runs):.2f}",
        "measured": spread(1e3 * run.measured_s for run in runs),
        "over prediction": spread((run.measured_s / run.predicted_s - 1 for run in runs), "+.1%"),
        "undisturbed": f"{1e3 * undisturbed_s:.2f} ({undisturbed_s / predicted_s - 1:+.1%})",
        "speed of auto": times(paired_ratios(auto, runs, lambda run: run.measured_s)),
    }


def compare_layouts(context: Context, args: argparse.Namespace) -> None:
    for model in args.models:
        sides = {layout: partial(time_layout, context, args, model, layout) for layout in layouts_of(model)}
        timings = take_turns(sides, args.rounds)
        order = sorted(timings, key=lambda layout: min(run.undisturbed_s for run in timings[layout]))
        rows = {layout: layout_row(timings[layout], timings["auto"]) for layout in order}
        print(
            table(f"{model}, in ms per step; auto chose {timings['auto'][-1].plan}", rows, "layout"),
            end="\n\n",
            flush=True,
        )


def compare_collectives(context: Context, args: argparse.Namespace) -> None:
    def step_s(spaces: list[str], name: str) -> float:
        settings = [*REDUCING, f"train.max_steps={args.steps}", f"parallel.collective={name}", *args.set]
        with tempfile.TemporaryDirectory() as folder:
            command = [context.millrace.program, "train", str(ROOT / "examples/slow_link.toml")]
            command += [f"--run-dir={folder}/run", *(f"--set={setting}" for setting in settings)]
            if run_on(spaces, command, args.engine, quiet=True):
                raise RunError("its run failed")
            return float(json.loads(Path(folder, "run/trace.json").read_text())["step_s"])

    names = ["fastest", *(each["name"] for each in context.json("list", "collectives")["collectives"])]
    with linked_namespaces(args.rate) as spaces:
        seconds = take_turns({name: partial(step_s, spaces, name) for name in names}, args.rounds)
    rows = {
        name: {
            "ms per step": spread(1e3 * each for each in seconds[name]),
            "speed of fastest": times(paired_ratios(seconds["fastest"], seconds[name])),
        }
        for name in sorted(seconds, key=lambda name: statistics.median(seconds[name]))
    }
    print(table(f"Two hosts at {args.rate}", rows, "collective"))


def main() -> None:
    parser = Parser(__doc__)
    commands = parser.add_subparsers(dest="command", required=True)
    layouts, collectives = commands.add_parser("layouts"), commands.add_parser("collectives")
    for command, compare, rounds in ((layouts, compare_layouts, 3), (collectives, compare_collectives, 5)):
        command.set_defaults(compare=compare)
        command.add_count("--rounds", rounds)
        command.add_count("--steps", 16, "per run")
        command.add_program()
    layouts.add_argument("--models", nargs="+", choices=MODELS, default=list(MODELS))
    layouts.add_argument("--fresh", action="store_true", help="profile anew in every run")
    collectives.add_argument("--set", action="append", default=[], metavar="TABLE.KEY=VALUE")
    collectives.add_rate()
    add_engine(collectives)
    args = parser.parse_args()
    with scratch_context(parser.find_program(args.program)) as context:
        args.compare(context, args)


if __name__ == "__main__":
    run_main(main)
