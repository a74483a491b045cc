#!/usr/bin/env python3
"""Records the processor time that encrypting and decrypting a byte takes, in bench/sealing.json."""

import json
import subprocess
from pathlib import Path

from runner.command import Parser, run_main
from runner.program import ROOT
from runner.results import describe_machine, published_file, save_results


def main() -> None:
    parser = Parser(__doc__)
    parser.add_argument("--program", type=Path, default=ROOT / "build/release/bench/sealing_bench")
    command = [parser.parse_args().program, "--benchmark_repetitions=9", "--benchmark_format=json"]
    runs = json.loads(subprocess.check_output(command))["benchmarks"]
    ns_per_byte = [1e9 / each["bytes_per_second"] for each in runs if each["run_type"] == "iteration"]
    save_results(published_file("sealing"), {"machine": describe_machine(1), "ns_per_byte": ns_per_byte})


if __name__ == "__main__":
    run_main(main)
