#!/usr/bin/env python3
"""Times Millrace and PyTorch to a target accuracy or loss, on four and eight hosts with rate-limited links.

The hosts are network namespaces with a CPU quota each; docs/time-to-accuracy.md has the settings. Finished
parts are kept, so the same command continues. Remove the folder to measure again. Needs root, ip, tc,
tcmalloc and 24 GB of memory, and downloads distilgpt2. Exits with status 77 if it cannot make namespaces, or
control groups of version 1.
"""

from pathlib import Path

from runner.command import Parser, run_main
from runner.processes import RunError
from runner.program import ROOT
from until.measure import Measurement
from until.published import publish, steps_table, times_table
from until.results import Results
from until.studies import STUDIES


def main() -> None:
    parser = Parser(__doc__)
    parser.add_argument("studies", nargs="*", metavar="STUDY", help=f"{', '.join(STUDIES)}; default: all")
    parser.add_argument("--folder", type=Path, default=ROOT / "build/time-to-accuracy", help="for the runs")
    part = parser.add_mutually_exclusive_group()
    part.add_argument("--times", action="store_true", help="only tune, and time the steps on an idle machine")
    part.add_argument("--curves", nargs="+", metavar="NAME", help="only tune and count these curves")
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument("--smoke", action="store_true", help="a few steps of each side")
    mode.add_argument("--publish", action="store_true", help="also update the manual")
    args = parser.parse_args()
    names = list(dict.fromkeys(args.studies or STUDIES))
    for name in names:
        if name not in STUDIES:
            parser.error(f"unknown study {name}; choose from {', '.join(STUDIES)}")
        if unknown := sorted(set(args.curves or ()) - set(STUDIES[name].curves)):
            parser.error(f"{name} has no curve {unknown[0]}; choose from {', '.join(STUDIES[name].curves)}")
    if args.publish and (args.curves or args.times):
        parser.error("--publish needs the whole study; leave out --curves and --times")
    for name in names:
        study = STUDIES[name].as_smoke() if args.smoke else STUDIES[name]
        folder = args.folder.resolve() / ("smoke" if args.smoke else "full") / name
        measurement = Measurement(study, folder)
        try:
            measurement.prepare()
            if args.curves:
                for curve in study.curves.values():
                    if curve.name in args.curves:
                        measurement.curve(curve)
            elif args.times:
                measurement.times()
            else:
                results = Results(study, measurement.whole())
                print(steps_table(results), times_table(results), sep="\n\n")
                if args.publish:
                    publish(results)
        except RunError as error:
            raise RunError(f"{name}: {error}") from None


if __name__ == "__main__":
    run_main(main)
