"""The published results, and the parts of the manual that are generated from them."""

import json
import math
import statistics
from pathlib import Path
from typing import Any

from speed.processes import RunError
from speed.program import ROOT
from speed.report import Row, table
from speed.sections import Sections, update

from .results import Results
from .studies import STUDIES, Side, System

RESULTS = "bench/until/results.json"
ONE_LINE = (System.ONE_HOST, System.ACROSS_HOSTS, System.AS_DDP)


def _read(root: Path) -> dict[str, Any]:
    return dict(json.loads((root / RESULTS).read_text())) if (root / RESULTS).exists() else {}


def published(name: str, root: Path = ROOT) -> Results:
    if name not in (raw := _read(root)):
        raise RunError(f"run `bench/time_to_accuracy.py {name} --publish` first")
    return Results(STUDIES[name], raw[name])


def link_name(mbit: int) -> str:
    return f"{mbit} Mbit/s" if mbit < 1000 else f"{mbit // 1000} Gbit/s"


def _duration(seconds: float) -> str:
    return f"{seconds:.1f} s" if seconds < 100 else f"{seconds:,.0f} s"


def _lead(results: Results, side: Side, mbit: int) -> str:
    if math.isfinite(seconds := results.seconds(side, mbit)):
        return f"{_duration(seconds)}, {results.seconds(results.best_baseline(mbit), mbit) / seconds:.2f}x"
    return f"over {_duration(results.least_seconds(side, mbit))}"


def _times_row(results: Results, row: str) -> Row:
    cells = {}
    for mbit in results.links_mbit:
        side = results.tuned(row, mbit)
        text = _lead(results, side, mbit)
        text = f"**{text}**" if side == results.fastest(results.study.ranked_sides, mbit) else text
        cells[link_name(mbit)] = f"{text} ({side.tuning})" if side.tuning else text
    return cells


def _steps_row(results: Results, side: Side) -> Row:
    missed = f"over {results.study.step_limit(side.curve)}"
    steps = ", ".join(f"{each:.0f}" if math.isfinite(each) else missed for each in results.steps(side))
    lr = results.runs(side)[0]["lr"]
    rates = ", ".join(f"**{each:g}**" if each == lr else f"{each:g}" for each in sorted(side.curve.rates))
    return {"Batch": str(side.curve.batch), "Learning rates": rates, "Steps, by seed": steps}


def times_table(results: Results) -> str:
    rows = {side.row: _times_row(results, side.row) for side in results.study.ranked_sides}
    order = sorted(results.study.ranked_sides, key=lambda side: side.system.is_millrace)
    return table(f"{results.study.title}:", {side.row: rows[side.row] for side in order}, "Side", pad=False)


def steps_table(results: Results) -> str:
    study = results.study
    turns = [
        each
        for side in study.sides
        for mbit in results.links_mbit
        if len(each := results.step_s(side, mbit)) > 1
    ]
    spread = statistics.median([max(each) / min(each) - 1 for each in turns] or [0])
    title = (
        f"{study.title}, on {results.raw['machine']}. First losses agree within "
        f"{results.check_first_losses():.0e}. "
        f"A side's slowest turn is typically {spread:.0%} longer than its fastest."
    )
    rows = {name: _steps_row(results, side) for name, side in study.curves.items()}
    return table(title, rows, "Curve", pad=False)


def _headline_row(results: Results, mbit: int) -> Row:
    """Only sides that compute the same update as PyTorch would."""
    sides = [side for side in results.study.sides if side.system in ONE_LINE and not side.settings]
    across = results.fastest((side for side in sides if side.system is System.ACROSS_HOSTS), mbit)
    other = results.fastest((side for side in sides if side.system is not System.ACROSS_HOSTS), mbit)
    baseline = results.best_baseline(mbit)
    name = baseline.name.removeprefix("PyTorch, ")

    def cell(side: Side, omitted: str) -> str:
        return f"{_lead(results, side, mbit)}: {side.row.removeprefix(omitted).strip(', ')}".rstrip(": ")

    return {
        "Fastest PyTorch": f"{_duration(results.seconds(baseline, mbit))}: {name}",
        "The one line, as a pipeline": cell(across, System.ACROSS_HOSTS.value),
        "The one line, otherwise": cell(other, "`parallelize`"),
    }


def headline(studies: list[Results]) -> str:
    rows = {
        f"{results.study.model}, {link_name(mbit)}": _headline_row(results, mbit)
        for results in studies
        for mbit in results.links_mbit
    }
    return table("", rows, "Model, link", pad=False).strip()


def sections(root: Path = ROOT) -> dict[Path, Sections]:
    studies = [published(name, root) for name in STUDIES if name in _read(root)]
    return {
        root / "docs/choosing.md": {"until": "\n\n".join([headline(studies), *map(times_table, studies)])},
        root / "docs/time-to-accuracy.md": {"until": "\n\n".join(map(steps_table, studies))},
    }


def publish(results: Results, root: Path = ROOT) -> None:
    raw = _read(root) | {results.study.task: results.raw}
    (root / RESULTS).write_text(json.dumps(raw, indent=1) + "\n")
    for page, texts in sections(root).items():
        update(page, texts)
