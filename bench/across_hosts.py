#!/usr/bin/env python3
"""Measures a model whose weights are on several hosts: its speed, its memory, and `generate`.

The hosts are network namespaces, each pinned to a core, which `millrace run` joins. Results are printed as
they come. Needs root, ip, tc and tcmalloc; exits with status 77 without the right to make namespaces.
"""

import argparse

from hosts import generation, memory, speed
from hosts.shapes import HALF_BILLION, SMOLLM2_135M, TINY
from runner.command import Parser, at_least, run_main
from runner.hosts import linked_hosts
from runner.results import save_results


def parse_arguments() -> argparse.Namespace:
    common = Parser(add_help=False)
    common.add_argument("--size", choices=["full", "tiny"], default="full")
    common.add_rate()
    common.add_json()
    parser = Parser(__doc__)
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
    steps.add_count("--rounds", 5, "of one step per side")
    steps.add_count("--warmup", 2, "untimed steps")
    steps.add_argument("--round-trip-ms", type=at_least(1))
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
    tokens.add_count("--rounds", 5)
    tokens.add_count("--tokens", 16, "per round")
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
    with linked_hosts(args.rate, args.hosts) as network:
        save_results(args.json, args.run(args, network, TINY if args.size == "tiny" else args.shape))


if __name__ == "__main__":
    run_main(main)
