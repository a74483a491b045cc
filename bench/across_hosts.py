#!/usr/bin/env python3
"""Measures a model whose weights are on several hosts: its speed, its memory, and `generate`.

The hosts are network namespaces, each pinned to a core, which `millrace run` joins. Results are printed as
they come. Needs root, ip, tc and tcmalloc; exits with status 77 without the right to make namespaces.
"""

import argparse
import json
import signal
import sys
import tempfile
from pathlib import Path

from hosts import generation, memory, speed
from hosts.network import Network
from hosts.shapes import HALF_BILLION, SMOLLM2_135M, TINY
from speed.link import linked_namespaces
from speed.processes import RunError


def positive(text: str) -> int:
    if int(text) < 1:
        raise argparse.ArgumentTypeError("must be at least 1")
    return int(text)


def parse_arguments() -> argparse.Namespace:
    common = argparse.ArgumentParser(add_help=False)
    common.add_argument("--size", choices=["full", "tiny"], default="full")
    common.add_argument("--rate", default="1gbit", help="as tc(8) writes it")
    common.add_argument("--json", type=Path, metavar="FILE", help="also write every measurement to this file")
    parser = argparse.ArgumentParser(description=__doc__)
    commands = parser.add_subparsers(dest="command", required=True)

    steps = commands.add_parser("speed", parents=[common], help="SmolLM2-135M's shape on two hosts")
    steps.set_defaults(run=speed.run, shape=SMOLLM2_135M, hosts=2)
    steps.add_argument("--workload", choices=speed.WORKLOADS, default="full", help="or TRL's SFT with LoRA")
    steps.add_argument(
        "--sides",
        nargs="+",
        choices=speed.SIDES,
        default=["millrace", "millrace-one", "torch-one"],
        help="the first is compared with the others; each needs up to 8 GB",
    )
    steps.add_argument("--rounds", type=positive, default=5, help="of one step per side")
    steps.add_argument("--warmup", type=positive, default=2, help="untimed steps")
    steps.add_argument("--round-trip-ms", type=positive)
    steps.add_argument("--half-speed", action="store_true", help="keep another process busy on host 1's core")
    steps.add_argument(
        "--assumed-speeds",
        nargs="+",
        type=float,
        default=[],
        help="more sides, for other cuts: Millrace plans for 1 Gbit/s and this relative speed of host 1",
    )
    steps.add_argument("--compile", action="store_true", help="apply torch.compile to PyTorch's blocks")

    peaks = commands.add_parser(
        "memory", parents=[common], help="0.5 billion parameters; needs 15 GB of disk"
    )
    peaks.set_defaults(run=memory.run, shape=HALF_BILLION)
    tokens = commands.add_parser("generate", parents=[common], help="the same model, with and without LoRA")
    tokens.set_defaults(run=generation.run, shape=HALF_BILLION)
    tokens.add_argument("--rounds", type=positive, default=5)
    tokens.add_argument("--tokens", type=positive, default=16, help="per round")
    for command in (peaks, tokens):
        command.add_argument("--hosts", type=int, choices=range(2, 9), default=4)
        command.add_argument(
            "--equal-speeds",
            action="store_true",
            help="plan for equal hosts, if other work disturbs the cores",
        )

    args = parser.parse_args()
    for side in args.sides if args.command == "speed" else ():
        if args.workload not in speed.SIDES[side].workloads:
            parser.error(f"the side {side} does not run the workload {args.workload}")
    return args


def main() -> None:
    args = parse_arguments()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # so that the namespaces are removed
    with linked_namespaces(args.rate, args.hosts) as spaces, tempfile.TemporaryDirectory() as folder:
        try:
            results = args.run(
                args, Network(spaces, Path(folder)), TINY if args.size == "tiny" else args.shape
            )
        except RunError as error:
            sys.exit(str(error))
    if args.json:
        args.json.write_text(json.dumps(results, indent=1) + "\n")


if __name__ == "__main__":
    main()
