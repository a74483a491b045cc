"""Keeps the published results in results.json, and writes them to docs/papers.md and docs/methods.md."""

import json
import re
from collections import Counter
from typing import Any

from speed.program import ROOT
from speed.report import listing, table

from .rows import Result, escaped, experiment_names, load_experiment

RESULTS = ROOT / "bench/experiments/results.json"
PAGE = ROOT / "docs/papers.md"
INDEX = ROOT / "docs/methods.md"
MARKER = "<!-- bench/papers --publish writes the rest of this page. -->\n"

Published = dict[str, dict[str, Any]]  # by experiment: the date, the machine and Result.evidence


def load_published() -> Published:
    published: Published = json.loads(RESULTS.read_text()) if RESULTS.exists() else {}
    return published


def _summary(published: Published) -> str:
    def counts(key: str) -> str:
        counter = Counter(result[key] for result in published.values())
        return ", ".join(f"{count} {value}" for value, count in sorted(counter.items()))

    machines = "; ".join(sorted({result["machine"] for result in published.values()}))
    dates = sorted({result["date"] for result in published.values()})
    period = " to ".join(dates[:1] + dates[1:][-1:])
    return f"Runs: {counts('kind')} ({period}, {machines}). Verdicts: {counts('verdict')}."


def generate_page(page: str, published: Published) -> str:
    """`page` with a new generated part."""
    rows = {}
    notes = []
    for name, result in sorted(published.items()):
        experiment = load_experiment(name)
        rows[f"{experiment.paper} (`{name}`)"] = {
            "the paper's figure": experiment.marked_claim,
            "ours": result["figure"],
            "run": result["kind"],
            "verdict": result["verdict"],
            "PyTorch model": experiment.pytorch,
        }
        chosen = (
            f" Chosen after seeing results: {experiment.chosen_after}." if experiment.chosen_after else ""
        )
        notes.append(
            f"`{name}`: {result['setting']}. Gain: {result['criterion']}.\n  {experiment.differences}{chosen}"
        )
    parts = [
        table(f"## Figures\n\n{_summary(published)}", escaped(rows), "paper", pad=False),
        listing("## Settings and differences", notes),
        listing("## Not run yet", (f"`{name}`" for name in experiment_names() if name not in published)),
    ]
    return f"{page.partition(MARKER)[0]}{MARKER}\n" + "\n\n".join(filter(None, parts)) + "\n"


def generate_index(index: str, published: Published) -> str:
    """`index` with new values in the last two columns of each paper that has an experiment."""
    for name, result in published.items():
        experiment = load_experiment(name)
        row = rf"(?m)^(\| \*\*{re.escape(experiment.paper)}\*\*.*)(\|[^|\n]*){{2}}\|$"
        index = re.sub(row, rf"\1| {experiment.pytorch} | {result['verdict']} |", index)
    return index


def publish(results: dict[str, Result]) -> None:
    """A result replaces the published one unless it failed or is older."""
    names = experiment_names()
    published = {name: result for name, result in load_published().items() if name in names}
    for name, result in results.items():
        if result.evidence and result.date >= published.get(name, {}).get("date", ""):
            published[name] = {"date": result.date, "machine": result.machine, **result.evidence}
    page, index = generate_page(PAGE.read_text(), published), generate_index(INDEX.read_text(), published)
    RESULTS.write_text(json.dumps(published, indent=1, sort_keys=True) + "\n")
    PAGE.write_text(page)
    INDEX.write_text(index)
