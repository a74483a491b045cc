"""What an experiment imports."""

from speed.processes import RunError
from speed.program import ROOT, Tables

from .context import Context, Paired, Settings, Training, times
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
