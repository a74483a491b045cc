"""Measures the optimizer steps that run under one plan."""

import json
import time
from collections import defaultdict, deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from ..reporting.timeline import Lane

KEPT_STEPS = 9
_MOST_PHASES = 512


@dataclass
class MeasuredStep:
    """``passes_s`` is the time in which the script has waited for the plan's calls."""

    start_s: float = 0
    seconds: float = 0
    passes_s: float = 0
    calls: int = 0
    phases: list[tuple[Sequence[object], Mapping[int, Lane]]] = field(default_factory=list)

    def busy_s(self) -> defaultdict[int, float]:
        """Returns the computing of each of the plan's ranks in one call."""
        seconds = defaultdict[int, float](float)
        for traces, lanes in self.phases:
            for rank in (rank for trace in traces for rank in json.loads(str(trace))["ranks"]):
                seconds[lanes[rank["rank"]].rank] += rank["compute_s"] / self.calls
        return seconds


class StepMeter:
    """``steps`` are the latest typical ones, and ``count`` says how many there have been.

    While it ``is_timed``, ranks wait for their GPUs, whose traces otherwise show only when work was queued.
    """

    def __init__(self) -> None:
        self.steps, self.count = deque[MeasuredStep](maxlen=KEPT_STEPS), 0
        self._step: MeasuredStep | None = None  # nothing is recorded before a step has ended
        self.is_timed = False

    def expect_reading(self, count: float) -> None:
        """Times the next step if it will be among ``steps`` when there have been ``count``."""
        self.is_timed = count - self.count <= KEPT_STEPS

    def count_call(self) -> None:
        if self._step is not None:
            self._step.calls += 1

    def add_wait(self, seconds: float) -> None:
        if self._step is not None:
            self._step.passes_s += seconds

    def add(self, seconds: float, traces: Sequence[object], lanes: Mapping[int, Lane]) -> None:
        self.add_wait(seconds)
        if self._step is not None:
            self._step.phases.append((traces, lanes))
            if len(self._step.phases) > _MOST_PHASES:
                self._step = None

    def end_step(self, is_typical: bool) -> None:
        step, now_s = self._step, time.monotonic()
        if step is not None and not step.calls:  # a second optimizer's
            return
        if step is not None and is_typical:
            step.seconds = now_s - step.start_s
            self.steps.append(step)
            self.count += 1
        self._step = MeasuredStep(now_s)
