"""Times training by wall clock. Every system reports its steps, and the same code times them all."""

import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from .processes import Job, Processes

WARMUP_STEPS = 2  # DDP rebuilds its buckets in the second step
WARMUP_S = 0.5  # from the end of the first step
MIN_TIMED_STEPS = 2


@dataclass(frozen=True)
class Run:
    samples_per_s: float = 0
    steps: int = 0  # that were timed
    peak_bytes: int = 0  # since the processes started
    first_loss_s: float = 0  # 0 if they had run before
    layout: str = ""  # of a Millrace run
    empty_cache: bool = False  # at the start of a Millrace run
    error: str = ""  # why the run failed
    process_peak_bytes: list[int] = field(default_factory=list)
    training_peak_bytes: int = 0  # during the timed steps
    predicted_step_s: float = 0  # by Trainer's plan
    second_loss_s: float = 0  # as first_loss_s


@dataclass(frozen=True)
class Length:
    """The least that is timed. Whole cycles of unequal batches give every system the same work."""

    seconds: float
    steps: int = MIN_TIMED_STEPS
    cycle: int = 1

    def is_reached(self, steps: int, seconds: float) -> bool:
        return steps >= self.steps and steps % self.cycle == 0 and seconds >= self.seconds


Measure = Callable[[Length, int], Run]  # as Training.measure


class Training:
    """Processes that train without end, and are paused between measurements. One sends the events."""

    def __init__(self, processes: Processes, batch: int) -> None:
        self._processes, self._batch = processes, batch
        self._start_s = time.perf_counter()
        self._steps = self._peak_bytes = 0
        self._process_peaks: list[int] = []

    def measure(self, length: Length, warmup_steps: int = WARMUP_STEPS) -> Run:
        """Only the first measurement has the time to the first loss."""
        processes, is_first = self._processes, self._steps == 0
        if not is_first:
            processes.resume()
        first_s = self._await_step()
        second_s = begin_s = self._await_step() if is_first else first_s
        while self._steps < warmup_steps or (is_first and begin_s - first_s < WARMUP_S):
            begin_s = self._await_step()
        self._note_peaks()
        processes.reset_peaks()
        steps, seconds = 0, 0.0
        while not length.is_reached(steps, seconds):
            steps, seconds = steps + 1, self._await_step() - begin_s
        processes.pause()
        training_peak_bytes = self._note_peaks()
        return Run(
            samples_per_s=float(f"{self._batch * steps / seconds:.5g}"),
            steps=steps,
            peak_bytes=self._peak_bytes,
            process_peak_bytes=self._process_peaks,
            training_peak_bytes=training_peak_bytes,
            first_loss_s=round(first_s - self._start_s, 3) if is_first else 0,
            second_loss_s=round(second_s - self._start_s, 3) if is_first else 0,
        )

    def _await_step(self) -> float:
        """When it ended."""
        for event in self._processes.events():
            if event["event"] == "step":
                break
            if event["event"] == "start":
                self._start_s = time.perf_counter()
        self._steps += 1
        return time.perf_counter()

    def _note_peaks(self) -> int:
        """Returns the peak since the last reset."""
        peaks, total = self._processes.peak_bytes(), self._processes.total_peak_bytes()
        self._process_peaks = list(map(max, peaks, self._process_peaks or peaks))
        self._peak_bytes = max(self._peak_bytes, total)
        return total


def time_training(jobs: Sequence[Job], seconds: float, log: Path | None, timeout_s: float) -> Run:
    """Times jobs that train without end. One sends the `step` events, and a step counts as one sample."""
    with Processes(jobs, log, timeout_s) as processes:
        return Training(processes, batch=1).measure(Length(seconds))
