#!/usr/bin/env python3
"""Times pipeline schedules on eight emulated devices, with 32 equal layers and 16 microbatches."""

import argparse
import json
import os
import sys
import tempfile
from functools import partial
from pathlib import Path

from experiments.harness import Context, RunError, Training
from experiments.harness.profiles import Layer, profile
from speed.program import Millrace
from speed.summaries import schedule_table
from speed.timing import alternate

SCHEDULES = [
    "gpipe",
    "1f1b",
    "chimera",
    "1f1b-interleaved",
    "bitpipe",
    "zb-h1",
    "zb-v",
    "timeprest",
    "pipedream-2bw",
]
PASS_S = 0.3e-3  # of a layer's forward pass, and of each of its two gradients


def train(context: Context, schedule: str) -> Training:
    layers = [Layer(f"layer{index}", parameters=64, flops=1, outputs=16) for index in range(32)]
    costs = context.write("profile.json", profile(layers, samples=1, flops_per_s=1 / PASS_S))
    layout = {"workers": 8, "replicas": 1, "plan": "equal-layers", "microbatches": 16, "schedule": schedule}
    return context.train(
        {
            "parallel": layout,
            "train": {"batch": 16, "max_steps": 8},
            "emulate": {"profile": costs, "time_scale": 4},
        }
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("schedules", nargs="*", default=SCHEDULES)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--json", type=Path, help="where to write the measurements")
    args = parser.parse_args()
    program = os.environ.get("MILLRACE") or Path(sys.executable).with_name("millrace")
    with tempfile.TemporaryDirectory() as folder:
        context = Context(
            Millrace(str(Path(program).absolute()), Path(folder), 120), Path(folder), short=False
        )
        try:
            runs = alternate({name: partial(train, context, name) for name in args.schedules}, args.rounds)
        except RunError as error:
            sys.exit(str(error))
        results = {
            name: {
                "step_s": [run.step_s for run in each],
                "predicted_step_s": each[0].read("prediction.json")["step_s"],
            }
            for name, each in runs.items()
        }
    print(schedule_table(results))
    if args.json:
        args.json.write_text(json.dumps(results, indent=1) + "\n")


if __name__ == "__main__":
    main()
