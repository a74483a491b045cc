"""The command line of bench/papers."""

import shutil
import sys
import textwrap
from pathlib import Path

from runner.command import Parser
from runner.program import ROOT, Millrace

from .page import PAGE, publish
from .rows import Result, experiment_names, render, run_experiment

DESCRIPTION = """Reruns one headline experiment per paper, and writes the paper's figure beside ours to
table.md. Each row's last result is kept, so the table can be completed over several invocations. The exit
status is 1 if an experiment of this invocation failed."""


def make_parser(names: list[str]) -> Parser:
    parser = Parser(DESCRIPTION, epilog=textwrap.fill(f"Names: {', '.join(names)}"))
    add = parser.add_argument
    add("names", nargs="*", metavar="NAME", help="the experiments to run; default: all")
    add("--short", action="store_true", help="use tiny sizes, and keep these results apart")
    add("--missing", action="store_true", help="skip the experiments that already have a verdict")
    add("--publish", action="store_true", help="run nothing; write the kept results to docs/papers.md")
    parser.add_program()
    add("--folder", type=Path, default=ROOT / "build/papers", help="for the results; default: build/papers")
    add("--timeout", type=float, default=600, help="seconds per command; default: 600")
    return parser


def kept_results(files: dict[str, Path]) -> dict[str, Result]:
    """Leaves out the figures of earlier releases, which have no verdict."""
    results = {name: Result.load(file) for name, file in files.items() if file.exists()}
    return {name: result for name, result in results.items() if result.evidence or result.error}


def main() -> int:
    names = experiment_names()
    parser = make_parser(names)
    args = parser.parse_args()
    if unknown := [name for name in args.names if name not in names]:
        parser.error(f"there is no experiment {unknown[0]}; choose from {', '.join(names)}")
    folder = args.folder.absolute() / ("short" if args.short else "full")
    files = {name: folder / f"{name}.json" for name in names}
    if args.publish:
        if args.short or args.missing or args.names:
            parser.error("--publish takes all kept results of the full form; run the experiments first")
        publish(kept_results(files))
        print(PAGE)
        return 0
    program = parser.find_program(args.program)

    folder.mkdir(parents=True, exist_ok=True)
    failed = False
    for name in args.names or names:
        if args.missing and files[name].exists() and Result.load(files[name]).evidence:
            continue
        millrace = Millrace(program, folder / name, args.timeout)
        shutil.rmtree(millrace.folder, ignore_errors=True)  # a cached profile may be of another build
        result = run_experiment(name, millrace, args.short)
        result.save(files[name])
        failed |= bool(result.error)
        text = f"FAILED: {result.error}" if result.error else "{verdict}: {ours}".format(**result.cells)
        print(f"{name} ({result.seconds:.0f} s): {text}", file=sys.stderr, flush=True)

    (folder / "table.md").write_text(render(kept_results(files), names, args.short))
    print(folder / "table.md")
    return int(failed)
