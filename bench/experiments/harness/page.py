"""Keeps the published results in results.json, and generates docs/papers.md from them."""

import json
import re

from speed.program import ROOT
from speed.report import table

from .rows import Result, escaped, experiment_names, load_experiment

RESULTS = ROOT / "bench/experiments/results.json"
PAGE = ROOT / "docs/papers.md"
MARKER = "<!-- bench/papers --publish writes the rest of this page. -->\n"

Published = dict[str, dict[str, str]]  # by experiment: date, machine, figure and setting


def load_published() -> Published:
    published: Published = json.loads(RESULTS.read_text()) if RESULTS.exists() else {}
    return published


def read_page(page: str) -> Published:
    """The date, figure and setting of each row."""
    settings = dict(re.findall(r"^- `(\w+)`: (.*)\.$", page, re.MULTILINE))
    rows = re.findall(r"^\| .*? \(`(\w+)`\) \| .*? \| (.*) \| \w+, (\S+) \|$", page, re.MULTILINE)
    return {
        name: {"date": date, "figure": figure.replace("\\|", "|"), "setting": settings[name]}
        for name, figure, date in rows
    }


def generate_page(page: str, published: Published) -> str:
    """`page` with a new generated part. A row without a published result keeps the figure that it has."""
    results = read_page(page) | published
    rows = {}
    notes = []
    for name in filter(results.__contains__, experiment_names()):
        experiment, result = load_experiment(name), results[name]
        rows[f"{experiment.paper} (`{name}`)"] = {
            "the paper's figure": experiment.marked_claim,
            "ours": result["figure"],
            "run": f"{experiment.kind}, {result['date']}",
        }
        notes.append(f"- `{name}`: {result['setting']}.\n  {experiment.differences}\n")
    machines = "; ".join(sorted({result["machine"] for result in published.values()}))
    figures = table(f"## Figures\n\nDated rows ran on {machines}.", escaped(rows), "paper", pad=False)
    return (
        f"{page.partition(MARKER)[0]}{MARKER}\n{figures}\n\n## Settings and differences\n\n{''.join(notes)}"
    )


def publish(results: dict[str, Result]) -> None:
    """A result replaces the published one unless it failed or is older."""
    published = load_published()
    for name, result in results.items():
        if not result.error and result.date >= published.get(name, {}).get("date", ""):
            published[name] = {
                "date": result.date,
                "machine": result.machine,
                "figure": result.cells["ours"],
                "setting": result.cells["setting"].partition(": ")[2],  # without the kind
            }
    page = generate_page(PAGE.read_text(), published)
    RESULTS.write_text(json.dumps(published, indent=1, sort_keys=True) + "\n")
    PAGE.write_text(page)
