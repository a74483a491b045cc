"""Keeps the file of ``millrace run --report`` current. It shows the first model that trains."""

import math
import os
import time
import weakref
from pathlib import Path

from ..._errors import warn
from .report import Report

_VARIABLE = "MILLRACE_REPORT"  # see millrace/comm/launch/run_script.h
_LEAST_PAUSE_S = 5
_PAUSE_FACTOR = 100  # times the cost of the last update


class _ReportFile:
    def __init__(self) -> None:
        process, _, path = os.environ.get(_VARIABLE, "").partition(":")
        self._process, self._path = process, Path(path)
        self._due_s = 0.0 if path else math.inf
        self._trained = weakref.WeakSet[Report]()  # the one that is shown
        self._has_shown_training = False

    def update(self, report: Report, is_last: bool = False) -> None:
        """Writes the report if that is due, or if this ``is_last`` chance for its model."""
        start_s = time.monotonic()
        if start_s < self._due_s and not (is_last and self._due_s < math.inf):
            return
        is_other = bool(self._trained) and report not in self._trained
        if self._process != str(os.getpid()) or is_other or not report.has_calls:
            return
        if self._has_shown_training and not report.has_trained:
            return
        if report.has_trained:
            self._trained.add(report)
            self._has_shown_training = True
        try:
            self._write(report)
        except OSError as error:
            warn(f"millrace: cannot update the report {self._path}: {error.strerror}")
        self._due_s = start_s + max(_LEAST_PAUSE_S, _PAUSE_FACTOR * (time.monotonic() - start_s))

    def _write(self, report: Report) -> None:
        """Replaces the file at once, so that a browser never reads half of it."""
        draft = self._path.with_name(f"{self._path.name}.tmp.{os.getpid()}")
        try:
            report.explanation().save_report(draft).replace(self._path)
        finally:
            draft.unlink(missing_ok=True)


update_report_file = _ReportFile().update
