#!/usr/bin/env python3
"""Runs `millrace train` in two processes as on two hosts: in network namespaces with a rate-limited link.

    bench/two_hosts.py 100mbit examples/slow_link.toml --set parallel.link_delay_s=0.005

Other options go to `millrace train`. Prints what process 0 prints. Needs root, ip and tc; exits with status
77 without the right to make namespaces.
"""

import contextlib
import os
import subprocess
import tempfile
from pathlib import Path

from runner.command import Parser, run_main
from runner.hosts import mpirun_launch, rank_launches
from runner.links import linked_namespaces


def run_on(spaces: list[str], command: list[str], engine: str, quiet: bool = False) -> int:
    """Runs a command of `millrace` once in each namespace, and returns the first status that is not 0."""
    with contextlib.ExitStack() as stack:
        if engine == "mpi":
            folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
            launches = [mpirun_launch([*command, "--engine=mpi"], spaces, folder)]
        else:
            launches = rank_launches(command, len(spaces), spaces)
        processes = []
        for rank, launch in enumerate(launches):
            output = subprocess.DEVNULL if rank or quiet else None
            process = subprocess.Popen(launch.command, env={**os.environ, **launch.variables}, stdout=output)
            processes.append(stack.enter_context(process))
            stack.callback(process.terminate)
        return next((status for process in processes if (status := process.wait())), 0)


def add_engine(parser: Parser) -> None:
    parser.add_argument("--engine", choices=["gloo", "mpi"], default="gloo", help="what joins the processes")


def main() -> int:
    parser = Parser(__doc__, allow_abbrev=False)
    parser.add_argument("rate", help="as tc(8) writes it: 1gbit, 100mbit")
    parser.add_argument("config", metavar="RUN.toml")
    parser.add_argument("--command", default="train --verbose", help="of millrace; default: %(default)s")
    add_engine(parser)
    parser.add_program()
    args, options = parser.parse_known_args()
    command = [parser.find_program(args.program), *args.command.split(), args.config, *options]
    with linked_namespaces(args.rate) as spaces:
        return run_on(spaces, command, args.engine)


if __name__ == "__main__":
    run_main(main)
