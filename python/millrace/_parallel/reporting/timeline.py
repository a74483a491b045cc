"""Keeps what the workers did in a module's latest calls, and joins it into one trace for the report."""

import json
import statistics
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

_KEPT_CALLS, _DRAWN_CALLS = 32, 4
_MAX_PHASES = 1024  # of one call
_PAUSE_FACTOR = 10  # a call that takes this many times the median includes a pause, as for a checkpoint
_TOTALS = ("compute_s", "communicate_s", "wait_s", "update_s")


class Lane(NamedTuple):
    """How the report shows a rank of a placed model."""

    rank: int
    stages: list[int]
    host: str
    has_own_clock: bool


class PhaseTrace(NamedTuple):
    """One run of the workers, with its start and end by the script's clock.

    ``traces`` has an object per process, whose ``str`` is a trace file. ``lanes`` is by their ranks.
    """

    start_s: float
    end_s: float
    traces: Sequence[object]
    lanes: Mapping[int, Lane]
    is_on_gpu: bool


@dataclass
class TimedCall:
    """Lasts until the next call, so it includes the backward pass and the script's own work."""

    start_s: float
    end_s: float | None = None
    phases: list[PhaseTrace] = field(default_factory=list)
    is_typical: bool = True  # it has not converted, planned or checked

    @property
    def seconds(self) -> float:
        return (self.end_s or self.phases[-1].end_s) - self.start_s


class Timeline:
    def __init__(self) -> None:
        self._calls = {trains: deque[TimedCall](maxlen=_KEPT_CALLS + 1) for trains in (False, True)}
        self.extra_work = 0  # counts what has made calls take longer than others will
        self._latest = self._calls[True]  # those of the current call's kind

    def begin_call(self, trains: bool) -> None:
        call = TimedCall(time.monotonic())
        if self._latest:
            self._latest[-1].end_s = call.start_s
        self._latest = self._calls[trains]
        self._latest.append(call)

    def add(self, phase: PhaseTrace) -> None:
        if self._latest and len(self._latest[-1].phases) < _MAX_PHASES:
            self._latest[-1].phases.append(phase)
        else:
            self.note_extra_work()

    def adding_later(self, lanes: Mapping[int, Lane]) -> Callable[[Sequence[object]], None]:
        """Returns a function that adds the traces of a phase which starts now, and runs behind the script."""
        start_s, phases = time.monotonic(), self._latest[-1].phases if self._latest else []
        return lambda traces: phases.append(PhaseTrace(start_s, start_s, traces, lanes, False))

    def note_extra_work(self) -> None:
        """Marks the current call as one that takes longer than others will."""
        self.extra_work += 1
        if self._latest:
            self._latest[-1].is_typical = False

    def note_new_plan(self) -> None:
        """Forgets the earlier calls of this kind, which may have had other stages."""
        self.note_extra_work()
        while len(self._latest) > 1:
            self._latest.popleft()

    def calls(self, trains: bool) -> tuple[TimedCall, ...]:
        """Returns a copy of the kept calls."""
        return tuple(replace(call, phases=list(call.phases)) for call in list(self._calls[trains]))


class JoinedCalls(NamedTuple):
    """The fields of the native ``CallReport`` that calls give."""

    trace: str
    passes_s: float
    notes: list[str]


def join_calls(kept: Sequence[TimedCall]) -> JoinedCalls:
    """Lays the typical calls end to end. The totals cover all of them, and the events the last few."""
    calls, notes = _typical_calls(kept)
    parsed = [[(phase, _ranks_of(phase)) for phase in call.phases] for call in calls]
    offsets = _clock_offsets([each for phases in parsed for each in phases])
    joined: dict[int, dict[str, Any]] = {}
    drawn_s = 0.0
    for index, (call, phases) in enumerate(zip(calls, parsed, strict=True)):
        is_drawn = index >= len(calls) - _DRAWN_CALLS
        for lane, rank in (each for _, ranks in phases for each in ranks):
            empty = {"rank": lane.rank, "host": lane.host, "stages": [], "events": []}
            total = joined.setdefault(lane.rank, empty | dict.fromkeys(_TOTALS, 0.0))
            total["stages"] = sorted({*total["stages"], *lane.stages})
            total |= {key: total[key] + rank[key] for key in _TOTALS}
            shift_s = max(0, rank["origin_s"] + offsets.get(lane.host, 0) - call.start_s) + drawn_s
            for event in rank["events"] if is_drawn else ():
                total["events"].append(event | {key: event[key] + shift_s for key in ("start_s", "end_s")})
        drawn_s += call.seconds * is_drawn
    for total in joined.values():
        total["events"].sort(key=lambda event: event["start_s"])
    if offsets:
        notes.append("the clocks of the hosts are aligned to within the latency of their links")
    if any(phase.is_on_gpu for call in calls for phase in call.phases):
        notes.append("on a GPU, the times show when the work was queued, and not when it ran")
    count = len(calls) or 1
    trace = {"artifact": "trace", "version": 1, "source": "measured", "complete": True}
    times = {"num_steps": len(calls), "step_s": sum(call.seconds for call in calls) / count}
    ranks = {"window_s": drawn_s, "ranks": [joined[rank] for rank in sorted(joined)]}
    passes_s = sum(phase.end_s - phase.start_s for call in calls for phase in call.phases)
    return JoinedCalls(json.dumps({**trace, **times, **ranks}), passes_s / count, notes)


def _typical_calls(kept: Sequence[TimedCall]) -> tuple[list[TimedCall], list[str]]:
    """Returns the calls to report, and a note if they are not typical."""
    calls = [call for call in kept if call.phases]
    if not (typical := [call for call in calls if call.is_typical and call.end_s]):
        note = "only one call is shown, which may include conversion and planning; make more calls"
        return [replace(call, end_s=None) for call in calls[-1:]], [note] if calls else []
    limit_s = _PAUSE_FACTOR * statistics.median_low(call.seconds for call in typical)
    return [call for call in typical if call.seconds <= limit_s], []


_Ranks = list[tuple[Lane, dict[str, Any]]]


def _ranks_of(phase: PhaseTrace) -> _Ranks:
    ranks = [rank for trace in phase.traces for rank in json.loads(str(trace))["ranks"]]
    return [
        (phase.lanes.get(each["rank"]) or Lane(each["rank"], each["stages"], "", False), each)
        for each in ranks
    ]


def _clock_offsets(phases: Sequence[tuple[PhaseTrace, _Ranks]]) -> dict[str, float]:
    """Returns what to add to each host's clock. No host begins a phase before the script has sent it."""
    offsets: dict[str, float] = {}
    for phase, ranks in phases:
        for lane, rank in ranks:
            if lane.has_own_clock:
                least_s = phase.start_s - rank["origin_s"]
                offsets[lane.host] = max(least_s, offsets.get(lane.host, least_s))
    return offsets
