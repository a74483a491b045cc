#!/usr/bin/env python3
"""Benchmarks of graph networks. Each prints a table, and is short by default."""

import argparse
import os
from pathlib import Path

from graphs.accuracy import CASES, accuracy
from graphs.against_pyg import CORES, scale, wordnet
from graphs.pyg import SETUPS
from graphs.traffic import METHODS, link
from runner.command import Parser, at_least, run_main
from runner.program import ROOT, Millrace


def accuracy_options(parser: Parser) -> None:
    parser.add_argument("path", type=Path, help="the graph, as [data] path")
    parser.add_count("--seeds", 3, "runs per case")
    parser.add_argument("--cases", nargs="+", choices=CASES, default=list(CASES), help="model and method")
    parser.add_count("--gcnii-epochs", 200, "the model's own default is 1500")


def graphsage_options(parser: Parser, features: int, layers: int, width: int, setups: list[str]) -> None:
    parser.add_count("--features", features, "per node")
    parser.add_count("--layers", layers, "of GraphSAGE")
    parser.add_count("--width", width, "of its hidden layers")
    parser.add_argument("--dropout", type=float, default=0.5, help="in both systems")
    parser.add_argument("--methods", nargs="+", choices=METHODS, default=["partition"], help="Millrace's")
    parser.add_argument(
        "--setups", nargs="+", choices=SETUPS, default=setups, help="PyG's reduction; +heap keeps memory"
    )
    parser.add_argument("--seconds", type=float, default=2, help="timed per run, in two steps or more")


def wordnet_options(parser: Parser) -> None:
    graphsage_options(parser, features=256, layers=3, width=128, setups=["mean+heap", "sum+heap"])
    parser.add_argument("--path", type=Path, default=Path("/usr/share/wordnet"), help="WordNet's data files")
    parser.add_count("--rounds", 3, "paired with PyG's fastest set-up")


def scale_options(parser: Parser) -> None:
    graphsage_options(parser, features=64, layers=2, width=64, setups=["sum+heap"])
    parser.add_argument(
        "--nodes", nargs="+", type=at_least(100), default=[100_000, 1_000_000], help="of the graphs"
    )
    parser.add_argument("--one-process", action="store_true", help="also run both partitions in one process")


def link_options(parser: Parser) -> None:
    parser.add_rate()
    parser.add_count("--nodes", 20_000, "of dataset communities", least=100)
    parser.add_argument("--mixing", type=float, default=0.15, help="the share of edges that lead to any node")
    parser.add_count("--layers", 16, "of gcnii", least=4)
    parser.add_count("--width", 64, "of its layers")
    parser.add_count("--steps", 8, "per run", least=3)
    parser.add_count("--rounds", 1, "runs per method")


BENCHMARKS = [
    (accuracy, accuracy_options, "test accuracy of every method over several seeds"),
    (
        wordnet,
        wordnet_options,
        "two workers against PyTorch Geometric (PyG) with two threads, in paired runs",
    ),
    (scale, scale_options, "time and peak memory of two processes and of PyG, as the graph grows"),
    (link, link_options, "time and bytes on a rate-limited link; needs root, or exits with status 77"),
]


def make_parser() -> Parser:
    parser = Parser(__doc__)
    commands = parser.add_subparsers(required=True, metavar="BENCHMARK")
    folder = ROOT / "build/graph-networks"
    for benchmark, add_options, text in BENCHMARKS:
        command = commands.add_parser(
            benchmark.__name__,
            help=text,
            description=text,
            formatter_class=argparse.ArgumentDefaultsHelpFormatter,
        )
        command.set_defaults(benchmark=benchmark)
        add_options(command)
        command.add_program()
        command.add_argument("--folder", type=Path, default=folder, help="for the cache and the last log")
        command.add_argument("--timeout", type=float, default=600, help="seconds per run")
    return parser


def main() -> None:
    parser = make_parser()
    args = parser.parse_args()
    program = parser.find_program(args.program)
    if args.benchmark is not accuracy:
        os.sched_setaffinity(0, sorted(os.sched_getaffinity(0))[:CORES])
    print(args.benchmark(Millrace(program, args.folder.absolute(), args.timeout), args))


if __name__ == "__main__":
    run_main(main)
