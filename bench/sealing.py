#!/usr/bin/env python3
"""Records the processor time that encrypting and decrypting a byte takes, in bench/sealing.json."""

import argparse
import json
import subprocess
from pathlib import Path

from speed.machine import describe_machine
from speed.program import ROOT


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--program", type=Path, default=ROOT / "build/release/bench/sealing_bench")
    command = [parser.parse_args().program, "--benchmark_repetitions=9", "--benchmark_format=json"]
    runs = json.loads(subprocess.check_output(command))["benchmarks"]
    times = [1e9 / each["bytes_per_second"] for each in runs if each["run_type"] == "iteration"]
    results = {"machine": describe_machine(1), "ns_per_byte": times}
    Path(__file__).with_suffix(".json").write_text(json.dumps(results, indent=1) + "\n")


if __name__ == "__main__":
    main()
