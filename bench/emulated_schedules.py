#!/usr/bin/env python3
"""Times pipeline schedules on eight emulated devices, with 32 equal layers and 16 microbatches."""

from functools import partial

from experiments.harness import Context, Training
from experiments.harness.context import scratch_context
from experiments.harness.profiles import Layer, profile
from runner.command import Parser, run_main
from runner.pairs import alternate
from runner.program import default_program
from runner.results import save_results
from summaries import schedule_table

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
    parser = Parser(__doc__)
    parser.add_argument("schedules", nargs="*", default=SCHEDULES)
    parser.add_count("--rounds", 3)
    parser.add_json()
    args = parser.parse_args()
    with scratch_context(default_program(), timeout_s=120) as context:
        runs = alternate({name: partial(train, context, name) for name in args.schedules}, args.rounds)
        results = {
            name: {
                "step_s": [run.step_s for run in each],
                "predicted_step_s": each[0].read("prediction.json")["step_s"],
            }
            for name, each in runs.items()
        }
    print(schedule_table(results))
    save_results(args.json, results)


if __name__ == "__main__":
    run_main(main)
