"""Keeps the published results in results.json, and writes them to the manual and the README."""

import re
from collections import Counter
from collections.abc import Iterable
from statistics import mode
from typing import Any, get_args

from runner.pages import Sections, update
from runner.program import ROOT
from runner.results import load_results, published_file, save_results
from runner.tables import listing, table

from .experiment import Experiment
from .rows import Result, escaped, experiment_names, load_experiment
from .verdict import Verdict

RESULTS = published_file("experiments/results")
PAGE = ROOT / "docs/papers.md"
INDEX = ROOT / "docs/methods.md"
README = ROOT / "README.md"
VERDICTS = get_args(Verdict)

Published = dict[str, dict[str, Any]]  # by experiment: the date, the machine and Result.evidence


def load_published() -> Published:
    return load_results(RESULTS)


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


def page_sections(published: Published) -> Sections:
    rows = {}
    notes = []
    for name, result in sorted(published.items()):
        experiment = load_experiment(name)
        mark = "" if "measurements" in result else " \\*"
        rows[f"{experiment.paper} (`{name}`){mark}"] = {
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
    return {"experiments": "\n\n".join(filter(None, parts))}


def generate_index(index: str, published: Published) -> str:
    """`index` with a new verdict in the last column of each paper that has an experiment."""
    for name, result in published.items():
        experiment = load_experiment(name)
        row = rf"(?m)^(\| \*\*{re.escape(experiment.paper)}\*\*.*)\|[^|\n]*\|$"
        index = re.sub(row, rf"\1| {result['verdict']} |", index)
    return index


def readme_sections(published: Published) -> Sections:
    return {"verdicts": _counts(published, "verdict", VERDICTS)}


def publish(results: dict[str, Result]) -> None:
    """A result replaces the published one unless it failed or is older. All verdicts are judged anew."""
    names = experiment_names()
    published = {name: result for name, result in load_published().items() if name in names}
    for name, result in results.items():
        if result.evidence and result.date >= published.get(name, {}).get("date", ""):
            published[name] = {"date": result.date, "machine": result.machine, **result.evidence}
    for name, each in published.items():
        each["verdict"] = load_experiment(name).judge(each["gains"], each["condition_met"])
    save_results(RESULTS, published, sort_keys=True)
    INDEX.write_text(generate_index(INDEX.read_text(), published))
    update(PAGE, page_sections(published))
    update(README, readme_sections(published))
