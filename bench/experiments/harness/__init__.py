"""What an experiment imports."""

from runner.processes import RunError
from runner.program import ROOT, Tables
from runner.tables import times

from .context import Context, Paired, Settings, Training
from .experiment import Experiment, Outcome
from .verdict import Criterion

__all__ = [
    "ROOT",
    "Context",
    "Criterion",
    "Experiment",
    "Outcome",
    "Paired",
    "RunError",
    "Settings",
    "Tables",
    "Training",
    "times",
]
