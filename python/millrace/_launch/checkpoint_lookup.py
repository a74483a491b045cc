"""Lets one process of a launcher ask which checkpoint the others have, whatever their scripts are doing.

While a process has a trainer that resumes and has not started, a thread exchanges statuses with the other
processes at the rendezvous port. If a trainer has a request, and every process has a counterpart of it, the
threads meet and answer the request. An exchange starts no job, so a trainer that only one process has
disturbs nobody.
"""

import contextlib
import functools
import json
import math
import os
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from .. import _native
from .._errors import Error

POSITION, WEIGHTS = "position", "weights"  # the requests
LATE_PROCESS_S = 20  # for how long a closed trainer still answers

_PRESENCE_S = 5  # after this time without an exchange, the other processes count as gone
_SHORTEST_PAUSE_S, _LONGEST_PAUSE_S = 0.02, 1.0


class _Announcement(NamedTuple):
    """What the other processes learn of a trainer. Counterparts share ``source``, or else ``site``."""

    source: str  # the arguments run_dir and resume
    site: str  # where the script has created it; the paths may differ between hosts
    request: str
    is_open: bool


class _Status(NamedTuple):
    trainers: Sequence[_Announcement] = ()
    starts: bool = True  # the script waits to start a job
    is_ready: bool = False  # it has seen a request, and will not leave before the meeting

    @classmethod
    def parse(cls, text: str) -> "_Status":
        if not text:
            return cls()
        trainers, starts, is_ready = json.loads(text)
        return cls([_Announcement(*each) for each in trainers], starts, is_ready)

    def counterpart(self, trainer: _Announcement) -> int | None:
        """Returns the index of the newest of the best matches."""
        matches = [(each.source == trainer.source, each.site == trainer.site) for each in self.trainers]
        found = [(match, index) for index, match in enumerate(matches) if any(match)]
        return max(found)[1] if found else None


@dataclass(eq=False)
class Participant:
    """A trainer of this process. ``meet`` does its part of a meeting, and is told whether to send weights."""

    source: str
    site: str
    new_world: Callable[[], _native.LaunchedWorld]
    meet: Callable[[bool], None]
    request: str = ""
    closed_at: float = math.inf
    needed_at: float = -math.inf  # when every process last had a counterpart, and one of those was open
    exit_wait_s: float = 0  # for how long it may delay the script's exit, for a process that is late

    def announcement(self) -> _Announcement:
        return _Announcement(self.source, self.site, self.request, self.closed_at == math.inf)


class CheckpointLookup:
    def __init__(self) -> None:
        self.has_started_job = False
        self._participants: list[Participant] = []
        self._changed = threading.Condition()
        self._thread: threading.Thread | None = None
        self._starts = self._all_start = self._is_meeting = False
        self._ready_until = 0.0
        self._error: Error | None = None  # of the last exchange

    def add(self, participant: Participant) -> None:
        with self._changed:
            self._participants.append(participant)
            self._ensure_thread()

    def close(self, participant: Participant, lingers: bool) -> None:
        """Withdraws a trainer. One that ``lingers`` still answers the processes that are later."""
        with self._changed:
            participant.closed_at = time.monotonic() if lingers else -math.inf
            self._drop_expired()
            self._changed.notify_all()
            if not self._participants and threading.current_thread() is not self._thread:
                self._changed.wait_for(lambda: self._thread is None, _PRESENCE_S)  # it frees the port

    def ask(self, participant: Participant, request: str, wait_s: float) -> bool:
        """Waits for a meeting. Returns False if the other processes have not appeared within ``wait_s``."""
        deadline = time.monotonic() + wait_s
        with self._changed:
            participant.request = request
            self._changed.notify_all()
            try:
                while participant.request:
                    is_late = time.monotonic() > max(deadline, participant.needed_at + _PRESENCE_S)
                    if is_late and not self._is_meeting:  # which has its own deadlines
                        return False
                    self._changed.wait(_SHORTEST_PAUSE_S)
            finally:
                participant.request = ""
        return True

    @contextlib.contextmanager
    def starting(self, participant: Participant | None = None) -> Iterator[None]:
        """Frees the port for the start of a job, once no other process can still have a request."""
        try:
            with self._changed:
                self._starts = True
                self._changed.notify_all()
                if self._thread is not None:
                    self._await_all_starting()
            yield
            self.has_started_job = True
        finally:
            with self._changed:
                others = (each for each in self._participants if each is not participant)
                self._participants = [each for each in others if each.closed_at == math.inf]
                self._starts = self._all_start = False
                self._ensure_thread()

    def _await_all_starting(self) -> None:
        limit_s = max((each.new_world().join_timeout_s() for each in self._participants), default=0)
        deadline, self._error = time.monotonic() + limit_s + _PRESENCE_S, None
        while self._thread is not None:
            if self._is_meeting:
                deadline = time.monotonic() + limit_s + _PRESENCE_S
            elif self._error is not None and self._error.code != "timeout":
                raise self._error
            elif time.monotonic() > deadline:
                message = "another process has created its trainer, but has not passed a batch in time"
                raise self._error or Error(message, code="timeout")
            self._changed.wait(_SHORTEST_PAUSE_S)

    def _ensure_thread(self) -> None:
        if self._participants and self._thread is None and not self._starts:
            self._thread = threading.Thread(target=self._serve, name="millrace-lookup", daemon=False)
            self._thread.start()

    def _drop_expired(self) -> None:
        now, has_ended = time.monotonic(), not threading.main_thread().is_alive()

        def is_needed(each: Participant) -> bool:
            if not has_ended:
                is_withdrawn = each.closed_at == -math.inf
                return not is_withdrawn and now < max(each.closed_at, each.needed_at) + LATE_PROCESS_S
            each.closed_at = min(each.closed_at, now)
            has_failed = hasattr(sys, "last_value")
            if has_failed or now > each.closed_at + each.new_world().join_timeout_s():
                return False
            return now < max(each.closed_at, each.needed_at) + each.exit_wait_s

        self._participants = list(filter(is_needed, self._participants))

    def _should_stop(self) -> bool:
        with self._changed:
            self._drop_expired()
            return not self._participants and time.monotonic() > self._ready_until

    def _serve(self) -> None:
        pause_s, last = 0.0, None
        while True:
            with self._changed:
                if not self._all_start and self._participants:
                    self._changed.wait(pause_s)
                self._drop_expired()
                if self._all_start or not self._participants:
                    self._thread = None
                    self._changed.notify_all()
                    return
                own = list(self._participants)
                is_ready = time.monotonic() < self._ready_until
                status = _Status([each.announcement() for each in own], self._starts, is_ready)
            try:
                texts = own[-1].new_world().exchange_status(json.dumps(status), self._should_stop)
            except Error as error:
                self._error = None if error.code == "interrupted" else error
                pause_s = _LONGEST_PAUSE_S if self._error else 0
                continue
            self._error = None
            self._react(own, list(map(_Status.parse, texts)))
            pause_s = min(2 * pause_s + _SHORTEST_PAUSE_S, _LONGEST_PAUSE_S) if texts == last else 0
            last = texts

    def _react(self, own: list[Participant], statuses: list[_Status]) -> None:
        """Acts on one exchange. All processes have the same ``statuses``, and so decide alike."""
        mine = statuses[_native.find_launcher()[1]]
        requests = (each for status in statuses for each in status.trainers if each.request)
        asked = next((each for each in requests if _counterparts(each, statuses)), None)
        with self._changed:
            for participant, announced in zip(own, mine.trainers, strict=True):
                _note_counterparts(participant, announced, statuses)
            self._all_start = self._starts and all(each.starts for each in statuses)
            self._is_meeting = asked is not None and all(each.is_ready for each in statuses)
            self._ready_until = time.monotonic() + _PRESENCE_S if asked and not self._is_meeting else 0
        if asked is None or not self._is_meeting:
            return
        participant = own[mine.counterpart(asked) or 0]
        sends_weights = any(each.request == WEIGHTS for each in _counterparts(asked, statuses))
        answered = (POSITION, participant.request if sends_weights else "")
        try:
            participant.meet(sends_weights)
        finally:
            with self._changed:
                if participant.request in answered:
                    participant.request = ""
                participant.needed_at, self._is_meeting = time.monotonic(), False
                self._changed.notify_all()


def _counterparts(trainer: _Announcement, statuses: list[_Status]) -> list[_Announcement]:
    """Returns one for each process, or none if any process lacks one."""
    found = [each.trainers[index] for each in statuses if (index := each.counterpart(trainer)) is not None]
    return found if len(found) == len(statuses) else []


def _note_counterparts(participant: Participant, announced: _Announcement, statuses: list[_Status]) -> None:
    group = _counterparts(announced, statuses)
    if any(each.is_open for each in group):
        participant.needed_at = time.monotonic()
    elif group:
        participant.closed_at = -math.inf
    elif any(each.starts and each.counterpart(announced) is None for each in statuses):
        participant.request = ""  # that process waits for this one, so no answer can come


@functools.cache
def _lookup_of(process_id: int) -> CheckpointLookup:
    return CheckpointLookup()


def lookup() -> CheckpointLookup:
    """Returns this process's own, also after a fork."""
    return _lookup_of(os.getpid())
