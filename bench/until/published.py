"""The published results, and the parts of the manual that are generated from them."""

import math
import statistics

from runner.pages import Sections, update
from runner.processes import RunError
from runner.program import ROOT
from runner.results import load_results, published_file, save_entry
from runner.tables import Row, spread, table

from .counting import steps_to_target
from .design import Side, Testbed
from .results import Results
from .studies import STUDIES

RESULTS = published_file("until/results")
PAGE = ROOT / "docs/time-to-accuracy.md"


def published(name: str) -> Results:
    if name not in (raw := load_results(RESULTS)):
        raise RunError(f"run `bench/time_to_accuracy.py {name} --publish` first")
    return Results(STUDIES[name], raw[name])


def _cell(results: Results, testbed: Testbed, side: Side) -> str:
    seconds, baseline = statistics.median(results.seconds(testbed, side)), results.best_baseline(testbed)
    text = f"{seconds:.1f} s" if math.isfinite(seconds) else "missed"
    if side != baseline:
        text += f", {spread(results.gains(testbed, side, baseline), '.2f')}"
    return f"{results.record(testbed, side)['batch']}: {text}"


def times_table(results: Results) -> str:
    rows: dict[str, Row] = {}
    for testbed in results.study.testbeds:
        for side in testbed.sides:
            row = rows.setdefault(side.name, {each.name: "" for each in results.study.testbeds})
            row[testbed.name] = _cell(results, testbed, side)
    return table(f"{results.study.title}:", rows, "Side", pad=False)


def steps_table(results: Results) -> str:
    study, rows = results.study, {}
    for name, curve in results.raw["curves"].items():
        for batch, runs in curve["runs"].items():
            steps = (steps_to_target(study, run) for run in runs)
            rows[f"{name}, {batch}"] = {
                "Learning rate": f"{runs[0]['lr']:g} {runs[0]['variant'].removeprefix('rule.')}".strip(),
                "Steps, by seed": ", ".join(f"{n:.0f}" if math.isfinite(n) else "missed" for n in steps),
            }
    title = f"On {results.raw['machine']}. First losses agree within {results.check_first_losses():.0e}."
    return table(title, rows, "Curve, batch", pad=False)


def sections() -> Sections:
    studies = {name: published(name) for name in STUDIES if name in load_results(RESULTS)}
    return {name: f"{times_table(each)}\n\n{steps_table(each)}" for name, each in studies.items()}


def publish(results: Results) -> None:
    save_entry(RESULTS, results.study.task, results.raw)
    update(PAGE, sections())
