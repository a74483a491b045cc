"""Generates the tables of docs/performance.md from the published results."""

import json
import re
import statistics
from collections.abc import Mapping, Sequence
from typing import Any

from .program import ROOT
from .results import Results
from .sweep_table import sweep_table
from .workloads import WORKLOADS

RESULTS = ROOT / "bench/speed/results.json"
SWEEP_RESULTS = ROOT / "bench/speed/sweep.json"
START_UP_RESULTS = ROOT / "bench/start_up.json"
MEMORY_RESULTS = ROOT / "bench/planned_memory.json"
PAGE = ROOT / "docs/performance.md"


def _wait_s(row: Mapping[str, list[float]], side: str) -> float:
    return statistics.median(ours - theirs for ours, theirs in zip(row[side], row["pytorch_s"], strict=True))


def describe_start_up(rows: Mapping[str, Mapping[str, list[float]]]) -> str:
    """Summarizes the results of bench/start_up.py."""
    lines = [
        "| Seconds beyond PyTorch's first step | Median | Most | 4 layers | 32 layers |",
        "| --- " * 5 + "|",
    ]
    for label, side in (("First run", "first_run_s"), ("Second run", "second_run_s")):
        waits = [_wait_s(row, side) for name, row in rows.items() if name in WORKLOADS]
        figures = [statistics.median(waits), max(waits), *(_wait_s(rows[f"lora-{n}"], side) for n in (4, 32))]
        lines.append(f"| {label} | {' | '.join(f'{each:.1f}' for each in figures)} |")
    return "\n".join(lines)


def describe_planned_memory(rows: Sequence[Mapping[str, Any]]) -> str:
    ratios = [row["planned_bytes"] / row["peak_bytes"] for row in rows]
    return f"Each process's planned memory is {min(ratios):.2f}x to {max(ratios):.2f}x of its measured peak."


def generate_page(page: str, results: Results, sweep: Results) -> str:
    tables = {
        "sweep": sweep_table(sweep),
        "without_amx": sweep_table(results),
        "start_up": describe_start_up(json.loads(START_UP_RESULTS.read_text())["workloads"]),
        "planned_memory": describe_planned_memory(json.loads(MEMORY_RESULTS.read_text())),
    }
    return re.sub(
        r"(?s)(<!-- generated: (\w+) -->).*?(<!-- end -->)",
        lambda found: f"{found[1]}\n\n{tables[found[2]]}\n\n{found[3]}",
        page,
    )


def publish(results: Results, is_sweep: bool) -> None:
    results.save(SWEEP_RESULTS if is_sweep else RESULTS)
    PAGE.write_text(generate_page(PAGE.read_text(), Results.load(RESULTS), Results.load(SWEEP_RESULTS)))
