"""Finds the experiments, runs one, stores its result, and renders the table."""

import importlib
import json
import pkgutil
import tempfile
import time
import traceback
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

from runner.links import SKIPPED
from runner.processes import RunError
from runner.program import Millrace
from runner.results import describe_machine, save_results
from runner.tables import Row, listing, table

import experiments

from .context import Context
from .experiment import Experiment

NEEDS_ROOT = "cannot make network namespaces or control groups; run as root, with iproute2 installed"


@dataclass(frozen=True)
class Result:
    date: str
    seconds: float
    cells: Row  # by column; empty after an error
    error: str = ""
    machine: str = "an unrecorded machine"
    evidence: dict[str, Any] = field(default_factory=dict)  # what is published; empty after an error

    def save(self, path: Path) -> None:
        save_results(path, asdict(self))

    @staticmethod
    def load(path: Path) -> "Result":
        return Result(**json.loads(path.read_text()))


def experiment_names() -> list[str]:
    return sorted(module.name for module in pkgutil.iter_modules(experiments.__path__) if not module.ispkg)


def load_experiment(name: str) -> Experiment:
    experiment: Experiment = importlib.import_module(f"experiments.{name}").EXPERIMENT
    return experiment


def run_experiment(name: str, millrace: Millrace, short: bool) -> Result:
    """Any failure, even of the module's import, becomes the result's error."""
    start_s = time.monotonic()
    cells: Row = {}
    evidence: dict[str, Any] = {}
    error = ""
    try:
        experiment = load_experiment(name)
        with tempfile.TemporaryDirectory() as scratch:
            context = Context(millrace, Path(scratch), short)
            outcome = experiment.run(context)
        evidence = {
            "figure": outcome.figure,
            "setting": outcome.setting,
            "kind": experiment.kind,
            "criterion": str(experiment.criterion),
            "gains": [float(gain) for gain in outcome.gains],
            "condition_met": outcome.condition_met,
            "measurements": context.measurements,
            "verdict": experiment.judge(outcome.gains, outcome.condition_met),
        }
        cells = {
            "paper": experiment.paper,
            "the paper's figure": experiment.marked_claim,
            "ours": outcome.figure,
            "verdict": evidence["verdict"],
            "setting": f"{experiment.kind.capitalize()}: {outcome.setting}",
            "why they differ": experiment.differences,
        }
    except RunError as failure:
        error = str(failure)
    except SystemExit as stop:
        if stop.code != SKIPPED:
            raise
        error = NEEDS_ROOT
    except Exception as failure:
        traceback.print_exc()
        error = f"{type(failure).__name__}: {failure}"
    machine = describe_machine()
    return Result(time.strftime("%Y-%m-%d"), time.monotonic() - start_s, cells, error, machine, evidence)


def escaped(rows: dict[str, Row]) -> dict[str, Row]:
    return {
        name: {column: text.replace("|", "\\|") for column, text in row.items()} for name, row in rows.items()
    }


def render(results: dict[str, Result], names: list[str], short: bool) -> str:
    rows = {
        name: result.cells | {"date": result.date} for name, result in results.items() if not result.error
    }
    title = (
        "Short form: these figures only show that the experiments run"
        if short
        else "One experiment per paper"
    )
    parts = [
        table(title, escaped(rows), "name", pad=False),
        listing("Failed", (f"{name}: {result.error}" for name, result in results.items() if result.error)),
        listing("Not run yet", (name for name in names if name not in results)),
    ]
    return "\n\n".join(filter(None, parts)) + "\n"
