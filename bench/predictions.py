#!/usr/bin/env python3
"""Judges the planner on settings that a seed has drawn, and rewrites their summary.

It compares the first and the corrected prediction with the measured step, and the plan with layouts that are
set by hand. The hosts are those of every_host.py. Without a setting, it only writes the summary.
"""

import statistics
from typing import Any, NamedTuple

import every_host
from hosts.settings import Setting, drawn_settings
from runner.command import run_main
from runner.pairs import speedup
from runner.settings_table import Benchmark
from runner.tables import Row, span

SEED = 0


class Figures(NamedTuple):
    """The errors are relative to the measured step. The speedup is over the best layout set by hand."""

    step_s: float
    first_error: float
    corrected_error: float
    speedup: float


def figures_of(found: dict[str, Any]) -> Figures:
    own, *others = found["sides"].values()
    step_s, corrected_s = statistics.median(own["step_s"]), every_host.predicted_s(own["layout"])
    assert corrected_s is not None
    # The first prediction is for the first plan, whose second and third steps precede any move.
    first_s = min(own["first_steps_s"][1:3]) if own["first_moves"] else step_s
    least = min(speedup(own["step_s"], other["step_s"]) for other in others)
    return Figures(step_s, own["first_predicted_s"] / first_s - 1, corrected_s / step_s - 1, least)


def row(setting: Setting, found: dict[str, Any]) -> Row:
    hosts = every_host.describe_hosts(setting.sides["Millrace"].cores, setting.rate, found["machine"])
    figures = figures_of(found)
    return {
        "Training": setting.title,
        "Hosts": hosts,
        "Step, s": f"{figures.step_s:.3g}",
        "First prediction": f"{figures.first_error:+.0%}",
        "Corrected": f"{figures.corrected_error:+.0%}",
        "Speedup over the best by hand": f"{figures.speedup:.2f}",
    }


class Predictions(Benchmark[Setting]):
    def section(self, results: dict[str, Any]) -> str:
        _, first, corrected, speedups = zip(*map(figures_of, results.values()), strict=True)
        return (
            f"In {len(results)} random settings with unequal hosts, the median error is "
            f"{statistics.median(map(abs, first)):.0%} for the first prediction and "
            f"{statistics.median(map(abs, corrected)):.0%} for the corrected one. The plan is "
            f"{span(speedups)} times as fast as the best layout set by hand"
        )


BENCHMARK = Predictions("predictions", drawn_settings(SEED), every_host.measure, row, every_host.tiny)

if __name__ == "__main__":
    run_main(lambda: BENCHMARK.main(__doc__))
