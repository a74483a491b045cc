#!/usr/bin/env python3
"""Judges the planner on settings that a seed has drawn, and rewrites their table.

It compares the first and the corrected prediction with the measured step, and the plan with layouts that are
set by hand. The hosts are those of every_host.py. Without a setting, it only writes the table.
"""

import statistics
from typing import Any

import every_host
from hosts.settings import Setting, drawn_settings
from speed.report import paired_ratios

SEED = 0
HEADER = "| Training | Hosts | Step, s | First prediction | Corrected | Speedup over the best by hand |"


def row(setting: Setting, found: dict[str, Any]) -> str:
    (first, own), *others = found["sides"].items()
    step_s = statistics.median(own["step_s"])
    # The first prediction is for the first plan, whose second and third steps precede any move.
    first_s = min(own["first_steps_s"][1:3]) if own["first_moves"] else step_s
    errors = [
        f"{predicted_s / measured_s - 1:+.0%}" if predicted_s else ""
        for predicted_s, measured_s in [
            (own["first_predicted_s"], first_s),
            (every_host.predicted_s(own["layout"]), step_s),
        ]
    ]
    speedup = min(statistics.median(paired_ratios(own["step_s"], other["step_s"])) for _, other in others)
    hosts = str(len(setting.sides[first].cores))
    rate = str(setting.rate).replace("gbit", " Gbit/s").replace("mbit", " Mbit/s")
    return f"| {setting.title} | {hosts} at {rate} | {step_s:.3g} | {' | '.join(errors)} | {speedup:.2f} |"


BENCHMARK = every_host.Benchmark("predictions", HEADER, drawn_settings(SEED), every_host.measure, row)

if __name__ == "__main__":
    BENCHMARK.main(__doc__)
