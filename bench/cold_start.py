#!/usr/bin/env python3
"""Times ./quickstart or ./check in a fresh clone of each commit, in this order. Needs an idle machine.

Every run has a new virtual environment, and empty caches for the compiler, pip and Millrace. Debian's
packages stay installed. The first commit must pass. The others are its baselines, whose
exit status is recorded.
"""

import argparse
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from runner.command import Parser, run_main
from runner.program import ROOT
from runner.results import describe_machine, save_entry


def commit_of(name: str) -> str:
    command = ["git", "rev-parse", "--quiet", "--verify", "--end-of-options", f"{name}^{{commit}}"]
    found = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    if found.returncode:
        raise argparse.ArgumentTypeError(f"{name} is no commit")
    return found.stdout.strip()


def run_cold(script: str, commit: str) -> tuple[float, int]:
    """Returns the seconds and the exit status."""
    with tempfile.TemporaryDirectory() as folder:
        clone = Path(folder, "millrace")
        subprocess.run(["git", "clone", "--quiet", "--no-checkout", ROOT, clone], check=True)
        subprocess.run(["git", "checkout", "--quiet", "--detach", commit], cwd=clone, check=True)
        caches = {name: f"{folder}/{name}" for name in ("CCACHE_DIR", "PIP_CACHE_DIR", "MILLRACE_CACHE")}
        # This program's own environment must not supply the tools of the build.
        own_tools = Path(sys.prefix, "bin") if sys.prefix != sys.base_prefix else None
        path = os.pathsep.join(each for each in os.get_exec_path() if Path(each) != own_tools)
        start = time.monotonic()
        run = subprocess.run([clone / script], env=os.environ | caches | {"PATH": path}, check=False)
        return time.monotonic() - start, run.returncode


def main() -> None:
    parser = Parser(__doc__)
    parser.add_argument("script", choices=["quickstart", "check"])
    parser.add_argument("commits", nargs="+", type=commit_of, metavar="COMMIT")
    parser.add_json("a file of raw results, whose entry for the script is replaced")
    options = parser.parse_args()
    machine = describe_machine()
    runs: list[dict[str, object]] = []
    for commit in options.commits:
        seconds, status = run_cold(options.script, commit)
        print(f"./{options.script} at {commit:.8}: {seconds:.0f} s, exit status {status}", flush=True)
        if status and not runs:
            sys.exit(status)
        runs.append({"commit": commit, "seconds": seconds, "exit_status": status})
        save_entry(options.json, options.script, {"machine": machine, "runs": runs})


if __name__ == "__main__":
    run_main(main)
