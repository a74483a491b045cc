"""Finds the newest checkpoint among a launcher's hosts, and fetches its weights."""

import contextlib
import hashlib
import json
import socket
import traceback
from collections import Counter
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from torch import Tensor

from ... import _native
from ..._errors import Error, warn
from ..._launch.checkpoint_lookup import LATE_PROCESS_S, POSITION, WEIGHTS, Participant, lookup
from ..._system.cache_folder import cache_folder
from .checkpoint import Checkpoint
from .constants import copy_weight

_SHORT_WAIT_S = 2  # for the other processes, if this one probably has the answer itself
_created = Counter[str]()  # trainers, by the call stack that has created them


class Agreement(NamedTuple):
    resume: str
    checkpoint: Checkpoint | None = None
    is_everywhere: bool = True  # every process has the checkpoint's files
    note: str = ""


def agree_on_checkpoint(world: _native.LaunchedWorld, run_dir: str, choices: Sequence[str]) -> Agreement:
    """Takes the first value of ``resume`` for which any process has a checkpoint. Collective."""
    for resume in choices:
        if found := world.find_checkpoint(run_dir, resume):
            manifest, path, is_everywhere, note = found
            return Agreement(resume, Checkpoint(Path(path) if path else None, manifest), is_everywhere, note)
    return Agreement(choices[-1])


def send_weights(world: _native.LaunchedWorld, checkpoint: Checkpoint, targets: Mapping[str, Tensor]) -> None:
    """Copies the weights from process 0's files into each process's ``targets``. Collective."""
    stored = checkpoint.tensors() if _native.find_launcher()[1] == 0 else iter(())
    while sent := world.broadcast(dict([pair] if (pair := next(stored, None)) else [])):
        for name in sent.keys() & targets.keys():
            copy_weight(targets[name], sent[name])


def _digest(content: object) -> str:
    return hashlib.sha256(repr(content).encode()).hexdigest()[:32]


def _creation_site() -> str:
    """Identifies this trainer among those of a script that all processes run."""
    stack = _digest([(frame.f_code.co_name, line) for frame, line in traceback.walk_stack(None)])
    _created[stack] += 1
    return f"{stack}.{_created[stack]}"


class OtherHosts:
    """Asks and answers the other processes for a trainer that has not started. ``own`` is on this disk."""

    def __init__(
        self, run_dir: str, choices: Sequence[str], own: Checkpoint | None, parallel: Mapping[str, object]
    ) -> None:
        self.answer: Agreement | Error | None = None
        self.note = ""  # for the user, until it is shown
        _, self._process, processes = _native.find_launcher()
        self._own, self._was_asked = own, False
        self._run_dir = run_dir and str(Path(run_dir).absolute())  # the script may change its folder
        self._choices = [each if each in ("", "auto") else str(Path(each).absolute()) for each in choices]
        self._targets: Mapping[str, Tensor] | None = None  # while they wait for the checkpoint's weights
        keys = {key: parallel[key] for key in ("timeout_s", "encrypt") if key in parallel}
        self._config = json.dumps({"parallel": {"workers": processes} | keys, "train": {"batch": 1 << 30}})
        self.participant = Participant(
            _digest([run_dir, *choices]), _creation_site(), self._new_world, self._meet
        )
        lookup().add(self.participant)

    def newest(self, is_named: bool) -> Agreement | None:
        """Returns None if this host's own checkpoint has to do. Raises if the hosts' checkpoints conflict."""
        self._was_asked = True
        if self.answer is None and self._own is not None and not self._own.is_shared:
            is_start_up = not lookup().has_started_job  # when the processes are furthest apart
            self.participant.exit_wait_s = LATE_PROCESS_S if is_start_up else _SHORT_WAIT_S
        if self.answer is None and (wait_s := self._wait_s(is_named)):
            has_ended = lookup().ask(self.participant, POSITION, min(wait_s, LATE_PROCESS_S))
            if not has_ended and wait_s > LATE_PROCESS_S:
                warn("this host has no checkpoint, so it waits for the other processes' trainers")
                lookup().ask(self.participant, POSITION, wait_s - LATE_PROCESS_S)
            if self.answer is None:
                step = self._own.progress.step if self._own else 0
                warn(
                    f"the other processes have not answered, so step {step} is only what this host has saved"
                )
        if isinstance(self.answer, Error):
            raise self.answer
        return self.answer

    def _wait_s(self, is_named: bool) -> float:
        """Returns how long to wait for processes without this trainer, which may never create it."""
        world = self._new_world()
        if self._own is not None and (is_named or world.is_on_one_host()):
            return 0
        if self._own is None and (self._process > 0 or is_named) and not world.is_on_one_host():
            return world.join_timeout_s()
        if world.is_on_one_host() and self._process == 0:  # it has saved any checkpoint itself
            return 0
        if self._was_continued_elsewhere():
            return LATE_PROCESS_S
        return 0 if self._own is not None and self._own.is_shared else _SHORT_WAIT_S

    def fetch_weights(self, targets: Mapping[str, Tensor]) -> None:
        self._targets = targets
        lookup().ask(self.participant, WEIGHTS, _SHORT_WAIT_S)
        if self._targets is not None:
            reason = self.answer if isinstance(self.answer, Error) else "its host no longer answers"
            warn(f"the model has not received the weights of the checkpoint: {reason}")
        self._targets = None

    def close(self) -> None:
        is_needed = self._was_asked if self.answer is None else self.participant.exit_wait_s > 0
        lookup().close(self.participant, lingers=is_needed)

    def note_start(self) -> None:
        """Remembers whether another process saves this run from now on, and what this host had then."""
        with contextlib.suppress(OSError, RuntimeError):
            if self._process == 0:
                self._marker().unlink(missing_ok=True)
            else:
                self._marker().parent.mkdir(parents=True, exist_ok=True)
                self._marker().write_text(self._own_state())

    def _was_continued_elsewhere(self) -> bool:
        with contextlib.suppress(OSError, RuntimeError, ValueError):
            return self._marker().read_text() == self._own_state()
        return False

    def _marker(self) -> Path:
        return cache_folder() / "runs" / _digest([socket.gethostname(), self._run_dir])

    def _own_state(self) -> str:
        return str(self._own and tuple(self._own.progress))

    def _new_world(self) -> _native.LaunchedWorld:
        return _native.LaunchedWorld(self._config, "gloo")

    def _meet(self, sends_weights: bool) -> None:
        """Runs on the lookup's thread."""
        world, targets = self._new_world(), self._targets
        try:
            world.join()
            answer = agree_on_checkpoint(world, self._run_dir, self._choices)
            if sends_weights and answer.checkpoint is not None:
                send_weights(world, answer.checkpoint, targets or {})
                if targets is not None:
                    self._targets = None
            world.close()
        except Exception as error:
            world.abort(str(error))
            self.answer = error if isinstance(error, Error) else Error(str(error))
            self.participant.exit_wait_s = 0
            return
        self.answer, self.note = answer, self.note or answer.note
        self.participant.exit_wait_s = 0 if answer.is_everywhere else LATE_PROCESS_S
