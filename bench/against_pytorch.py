#!/usr/bin/env python3
"""Compares Millrace's training speed with that of the fastest PyTorch set-up, in paired rounds.

A short screening finds each workload's two fastest set-ups, all with tcmalloc. It is saved with all raw
results, and later invocations reuse it. Rounds then alternate between Millrace and those set-ups. Each side
starts once, and is paused while the others run. The exit status is 1 if a comparison is incomplete.

--program trains the builtin models. Converted models use the package that this Python imports.
"""

import argparse
import os
import re
import signal
import sys
from dataclasses import fields
from pathlib import Path

from runner.allocator import ForkServer
from runner.command import Parser, run_main
from runner.program import ROOT
from runner.results import describe_machine
from speed.page import file_for, publish
from speed.report import SIDES, render
from speed.results import Results
from speed.setups import SETUPS
from speed.workloads import SWEEP, WORKLOADS

COMPARISONS = ["best", "pipeline"]


def make_parser() -> Parser:
    parser = Parser(__doc__)
    add = parser.add_argument
    add(
        "--workloads",
        nargs="+",
        choices=WORKLOADS,
        metavar="NAME",
        help="default: those whose batch --cores divides, of: %(choices)s",
    )
    add("--sweep", action="store_true", help="use the sweep's workloads, and publish into its own table")
    add("--rivals", type=int, choices=[1, 2], default=2, help="set-ups in the rounds; default: %(default)s")
    add("--setups", nargs="+", choices=SETUPS, metavar="NAME", help="use only these of: %(choices)s")
    add("--comparisons", nargs="+", choices=COMPARISONS, default=COMPARISONS, help="default: both")
    parser.add_count("--rounds", 5, "paired rounds; 0 only screens", least=0)
    add("--add-rounds", action="store_true", help="extend saved comparisons, with their sides and settings")
    add(
        "--sides",
        nargs="+",
        choices=SIDES,
        default=list(SIDES),
        help="of a converted model; millrace is Trainer; default: both",
    )
    parser.add_count("--steps", 20, "least timed per run of a round")
    add("--seconds", type=float, default=3, help="least timed per run of a round; default: %(default)s")
    parser.add_count("--screenings", 1, "runs per set-up, saved ones included")
    add("--screening-seconds", type=float, default=1.5, help="timed per such run; default: %(default)s")
    add("--rescreen", action="store_true", help="discard the saved screening of the chosen set-ups")
    add("--report", action="store_true", help="print the saved results and run nothing")
    add("--publish", action="store_true", help="copy the results to bench/speed and docs/performance.md")
    add("--set", action="append", default=[], dest="settings", metavar="TABLE.KEY=VALUE", help="for Millrace")
    parser.add_program()
    add("--fresh", action="store_true", help="start with an empty Millrace cache: convert and profile again")
    add("--cores", type=int, default=2, help="that each system may use; default: %(default)s")
    parser.add_count("--microbatches", 4, "of both pipelines", least=2)
    add("--timeout", type=float, default=600, help="seconds for a run's start-up; default: %(default)s")
    add(
        "--folder",
        type=Path,
        default=ROOT / "build/against-pytorch",
        help="for caches and logs; default: build/against-pytorch",
    )
    add("--results", type=Path, help="default: results.json or sweep.json in that folder")
    return parser


def parse_arguments() -> argparse.Namespace:
    parser = make_parser()
    args = parser.parse_args()
    divisible = [name for name, each in WORKLOADS.items() if each.batch % max(args.cores, 1) == 0]
    wanted = args.workloads or (SWEEP if args.sweep else divisible or WORKLOADS)
    args.workloads = [name for name in WORKLOADS if name in wanted]
    args.folder = args.folder.absolute()
    args.results = args.results or args.folder / ("sweep.json" if args.sweep else "results.json")
    if min(args.seconds, args.screening_seconds, args.timeout) <= 0:
        parser.error("--timeout and the seconds must be positive")
    if not 1 <= args.cores <= len(os.sched_getaffinity(0)):
        parser.error(f"--cores must be from 1 to the {len(os.sched_getaffinity(0))} that are available")
    for workload in map(WORKLOADS.__getitem__, args.workloads):
        is_uneven = workload.batch > 1 and workload.batch % args.cores
        if is_uneven or (workload.has_pipeline and workload.batch % args.microbatches):
            parser.error(f"--cores and --microbatches must divide {workload.name}'s batch, {workload.batch}")
    for setting in args.settings:
        if not re.match(r"(?!train\.batch=)(parallel|rule|train)\.\w+=", setting):
            parser.error(
                f"--set {setting}: expected parallel.KEY=VALUE, rule.* or train.*, but no batch size"
            )
    if not args.report:
        args.program = parser.find_program(args.program)
    return args


def saved_results(args: argparse.Namespace) -> Results:
    machine = describe_machine(args.cores)
    if not args.results.exists() and not args.report:
        return Results(machine)
    try:
        results = Results.load(args.results)
    except (OSError, ValueError, KeyError, TypeError) as error:
        sys.exit(f"cannot read the results in {args.results} ({error!r}); name another file with --results")
    if results.machine != machine and not args.report:
        sys.exit(f"{args.results} is from {results.machine}, not {machine}; name another file with --results")
    return results


def measure(args: argparse.Namespace, results: Results) -> bool:
    os.sched_setaffinity(0, sorted(os.sched_getaffinity(0))[: args.cores])
    os.environ.setdefault("TORCHINDUCTOR_CACHE_DIR", str(args.folder / "inductor-cache"))
    os.environ["TORCHINDUCTOR_COMPILE_THREADS"] = "1"  # a pool of compile workers would disturb timed steps
    server = ForkServer()
    # PyTorch reads these settings on import.
    from speed.benchmark import Options, WorkloadBenchmark, measure_matmul_rate

    options = Options(**{field.name: getattr(args, field.name) for field in fields(Options)})
    options.results.parent.mkdir(parents=True, exist_ok=True)
    measure_matmul_rate(options, results)
    complete = [WorkloadBenchmark(WORKLOADS[name], options, results).run(server) for name in args.workloads]
    return all(complete)


def main() -> None:
    args = parse_arguments()
    results = saved_results(args)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        complete = args.report or measure(args, results)
    except KeyboardInterrupt:
        sys.exit(f"interrupted; --report prints the results that {args.results} holds")
    print(render(results, args.workloads))
    if args.publish and complete:
        publish(results, file_for(args.cores, args.sweep))
    sys.exit(0 if complete else 1)


if __name__ == "__main__":
    run_main(main)
