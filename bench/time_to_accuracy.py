#!/usr/bin/env python3
"""Times Millrace's methods and PyTorch's DDP to a target accuracy or loss, over rate-limited links.

Each runs as two one-thread processes in two network namespaces; docs/time-to-accuracy.md has the settings.
Finished runs are kept, so the same command continues. Remove the folder to measure again. Needs root, ip,
tc, tcmalloc and Open MPI, and downloads distilgpt2. Exits with status 77 without the right to make
namespaces. MILLRACE names the program (default: build/release/bin/millrace).
"""

import argparse
import signal
import sys
from pathlib import Path

from speed.processes import RunError
from speed.program import ROOT
from until.measure import measure
from until.published import publish
from until.studies import STUDIES


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("studies", nargs="*", metavar="STUDY", help=f"{', '.join(STUDIES)}; default: all")
    parser.add_argument("--folder", type=Path, default=ROOT / "build/time-to-accuracy", help="for the runs")
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument("--smoke", action="store_true", help="two steps of each candidate")
    mode.add_argument("--publish", action="store_true", help="also update the README and the manual")
    args = parser.parse_args()
    if unknown := sorted(set(args.studies) - set(STUDIES)):
        parser.error(f"unknown study {unknown[0]}; choose from {', '.join(STUDIES)}")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # so that the namespaces are removed
    work = args.folder.resolve() / ("smoke" if args.smoke else "full")
    for name in args.studies or STUDIES:
        try:
            links = measure(name, STUDIES[name].as_smoke() if args.smoke else STUDIES[name], work)
            if args.publish:
                publish(name, links, work)
        except RunError as error:
            sys.exit(f"{name}: {error}")


if __name__ == "__main__":
    main()
