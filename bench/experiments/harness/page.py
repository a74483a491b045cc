"""Keeps the published results in results.json, and writes them to the manual and the README."""

import json
import re
from collections import Counter
from collections.abc import Iterable
from statistics import mode
from typing import Any, get_args

from speed.program import ROOT
from speed.report import listing, table

from .experiment import Experiment
from .rows import Result, escaped, experiment_names, load_experiment
from .verdict import Verdict

RESULTS = ROOT / "bench/experiments/results.json"
PAGE = ROOT / "docs/papers.md"
INDEX = ROOT / "docs/methods.md"
README = ROOT / "README.md"
MARKER = "<!-- bench/papers --publish writes the rest of this page. -->\n"
VERDICTS = get_args(Verdict)

Published = dict[str, dict[str, Any]]  # by experiment: the date, the machine and Result.evidence


def load_published() -> Published:
    published: Published = json.loads(RESULTS.read_text()) if RESULTS.exists() else {}
    return published


def _counts(published: Published, key: str, order: Iterable[str]) -> str:
    counter = Counter(result[key] for result in published.values())
    return ", ".join(f"{counter[value]} {value}" for value in order if counter[value])


def _usual_machine(published: Published) -> str:
    return str(mode(result["machine"] for result in published.values()))


def _other_machines(published: Published) -> Iterable[str]:
    for machine in sorted({result["machine"] for result in published.values()} - {_usual_machine(published)}):
        names = (f"`{name}`" for name in sorted(published) if published[name]["machine"] == machine)
        yield f"On {machine}: {', '.join(names)}."


def _summary(published: Published) -> str:
    kinds = _counts(published, "kind", ["real", "emulated", "simulated"])
    dates = sorted({result["date"] for result in published.values()})
    period = " to ".join(dates[:1] + dates[1:][-1:])
    return (
        f"Runs: {kinds} ({period}; unless noted, on {_usual_machine(published)}).\n"
        f"Verdicts: {_counts(published, 'verdict', VERDICTS)}."
    )


def _remarks(experiment: Experiment) -> str:
    remarks = {
        "Baseline": experiment.sound_baseline,
        "Not the paper's method": experiment.variant,
        "Chosen after seeing results": experiment.chosen_after,
    }
    models = " The condition uses another model." if experiment.two_models else ""
    return experiment.differences + models + "".join(f" {k}: {text}." for k, text in remarks.items() if text)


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
        }
        notes.append(f"`{name}`: {result['setting']}. Gain: {result['criterion']}.\n  {_remarks(experiment)}")
    parts = [
        table(f"## Figures\n\n{_summary(published)}", escaped(rows), "paper", pad=False),
        listing("## Settings and differences", notes),
        listing("## Other machines", _other_machines(published)),
        listing("## Not run yet", (f"`{name}`" for name in experiment_names() if name not in published)),
    ]
    return f"{page.partition(MARKER)[0]}{MARKER}\n" + "\n\n".join(filter(None, parts)) + "\n"


def generate_index(index: str, published: Published) -> str:
    """`index` with a new verdict in the last column of each paper that has an experiment."""
    for name, result in published.items():
        experiment = load_experiment(name)
        row = rf"(?m)^(\| \*\*{re.escape(experiment.paper)}\*\*.*)\|[^|\n]*\|$"
        index = re.sub(row, rf"\1| {result['verdict']} |", index)
    return index


def generate_readme(readme: str, published: Published) -> str:
    """`readme` with a new line for the count of verdicts."""
    link = "experiments from the methods' papers](docs/papers.md)"
    line = f"- The verdicts of [{len(published)} {link}: {_counts(published, 'verdict', VERDICTS)}."
    return re.sub(rf"(?m)^- .*{re.escape(link)}.*$", line, readme)


def publish(results: dict[str, Result]) -> None:
    """A result replaces the published one unless it failed or is older. All verdicts are judged anew."""
    names = experiment_names()
    published = {name: result for name, result in load_published().items() if name in names}
    for name, result in results.items():
        if result.evidence and result.date >= published.get(name, {}).get("date", ""):
            published[name] = {"date": result.date, "machine": result.machine, **result.evidence}
    for name, each in published.items():
        each["verdict"] = load_experiment(name).judge(each["gains"], each["condition_met"])
    texts = {
        RESULTS: json.dumps(published, indent=1, sort_keys=True) + "\n",
        PAGE: generate_page(PAGE.read_text(), published),
        INDEX: generate_index(INDEX.read_text(), published),
        README: generate_readme(README.read_text(), published),
    }
    for file, text in texts.items():
        file.write_text(text)
