"""Finds the checkpoint that a trainer resumes. Under a launcher, the processes must agree on it.

Their hosts may have different checkpoints, or none. They meet when the script first needs the answer, and not
in the constructor, because a script may construct a trainer in only some processes.
"""

import contextlib
import json
import threading
from collections.abc import Sequence
from concurrent import futures
from pathlib import Path
from typing import NamedTuple

import torch

from ... import _native
from ..._config import Config
from ..._convert.module.state import named_tensors
from ..._errors import Error, invalid, warn
from ..._events import Listener
from ..engine import Engine
from .checkpoint import Checkpoint, Progress, copy_weight, find_checkpoint

_READ_WAIT_S = 20  # for the other processes, if this one probably has the answer itself
_CLOSE = "close"
_leaving: list[threading.Thread] = []  # each ends the meeting of a closed trainer, which holds the port


class _Agreement(NamedTuple):
    world: _native.LaunchedWorld
    resume: str
    checkpoint: Checkpoint | None = None
    is_everywhere: bool = True
    note: str = ""


class ResumePoint:
    """``checkpoint`` is what this process's disk has, until the processes have agreed.

    ``choices`` are values of ``resume``, of which the first that has a checkpoint counts, or else the last.
    """

    def __init__(self, engine: Engine, config: Config, listener: Listener, choices: Sequence[str]) -> None:
        self._engine, self._config, self._listener, self._choices = engine, config, listener, choices
        self.checkpoint: Checkpoint | None = None
        for engine.resume in choices:
            if checkpoint := find_checkpoint(engine.run_dir, engine.resume):
                self.checkpoint = checkpoint
                break
        self.is_agreed = not engine.launched
        self._is_everywhere = True  # every process has the checkpoint's files
        self._has_next_step = False  # the processes have compared what follows their meeting
        self._pending: futures.Future[_Agreement] | None = None
        self._told: Progress | None = None  # to the script, before the processes agreed

    @property
    def progress(self) -> Progress:
        return self.checkpoint.progress if self.checkpoint else Progress()

    @property
    def is_named(self) -> bool:
        """Whether ``resume`` is a path. Another checkpoint on another host is then an error."""
        return all(self._choices) and "auto" not in self._choices

    @property
    def has_met(self) -> bool:
        """Whether the others have come since ``await_others`` gave up."""
        return self._pending is not None and self._pending.done() and self._pending.exception() is None

    def agree(self) -> None:
        """Waits for the other processes, and takes the newest checkpoint that any of them has."""
        pending, self._pending = self._pending, None
        if pending is None or _has_timed_out(pending):
            agreement = self._meet(self._new_world(), _leaving)
        else:
            agreement = pending.result()
        self.checkpoint, self._is_everywhere = agreement.checkpoint, agreement.is_everywhere
        if agreement.note:
            self._listener.console.note(agreement.note)
        if self._told not in (None, self.progress):
            error = invalid(
                f"the script was given global_step {self._told.step} before this process had met the others, "
                f"but the run resumes at step {self.progress.step}; pass the same resume in every process, "
                "and call plan(batch) before reading the position"
            )
            agreement.world.abort(error.message)
            raise error
        self._engine.world, self._engine.resume, self.is_agreed = agreement.world, agreement.resume, True

    def await_others(self) -> bool:
        """Returns whether ``agree`` can follow. Otherwise the script gets this process's own position.

        The others may be waiting for this process in the script's own code, so the wait has to end.
        ``agree`` later checks what the script was told.
        """
        if any(self._choices) and self._told is None:
            world = self._new_world()
            if self.checkpoint and world.is_on_one_host():  # the others have found the same
                self._told = self.progress
                return False
            pending = self._pending = self._pending or self._meet_in_background(world)
            futures.wait([pending], _READ_WAIT_S if self.checkpoint or world.is_on_one_host() else None)
            if pending.done() and not _has_timed_out(pending):
                return True
            warn(
                f"the other processes have not answered, so step {self.progress.step} is only what this host "
                "has saved; read global_step or epoch in every process"
            )
        self._told = self.progress
        return False

    def check_start(self, source: str) -> None:
        """Raises unless process 0 starts too, with weights from the same argument or key. Collective."""
        if self._engine.world is not None and not self._has_next_step:
            self._has_next_step = True
            _check_next_step(self._engine.world, source)

    def check_close(self) -> None:
        """Raises if process 0 starts, while this process closes before its first batch. Collective."""
        self.check_start(_CLOSE)

    def close(self) -> None:
        """Leaves a meeting that still waits for the others. It cannot be cancelled, so a thread ends it."""
        pending, self._pending = self._pending, None
        if pending is not None:
            _leaving.append(
                threading.Thread(target=_leave, args=[pending], name="millrace-leave", daemon=True)
            )
            _leaving[-1].start()

    def share_weights(self, model: torch.nn.Module) -> None:
        """Sends process 0's values of the checkpoint's weights, if another process lacks the files."""
        world = self._engine.world
        if world is None or self.checkpoint is None or self._is_everywhere:
            return
        own = named_tensors(model)
        for name in self.checkpoint.weight_names():
            offers = name in own and not torch.nn.parameter.is_lazy(own[name])
            for value in world.broadcast({name: own[name]} if offers else {}).values():
                copy_weight(own[name], value)

    def _new_world(self) -> _native.LaunchedWorld:
        return _native.LaunchedWorld(json.dumps(self._config.without_model()), self._engine.backend)

    def _meet(self, world: _native.LaunchedWorld, earlier: Sequence[threading.Thread]) -> _Agreement:
        for thread in earlier:
            thread.join()  # its meeting has a deadline
        world.join()
        for resume in self._choices:
            if found := world.find_checkpoint(self._engine.run_dir, resume):
                manifest, path, is_everywhere, note = found
                checkpoint = Checkpoint(Path(path) if path else None, manifest)
                return _Agreement(world, resume, checkpoint, is_everywhere, note)
        return _Agreement(world, self._choices[-1])

    def _meet_in_background(self, world: _native.LaunchedWorld) -> futures.Future[_Agreement]:
        future, earlier = futures.Future[_Agreement](), list(_leaving)

        def meet() -> None:
            try:
                future.set_result(self._meet(world, earlier))
            except Exception as error:
                future.set_exception(error)

        if world.backend() == "mpi":  # the thread that initializes MPI must also end it
            meet()
        else:  # an executor's thread would delay the script's exit
            threading.Thread(target=meet, name="millrace-meet", daemon=True).start()
        return future


def _check_next_step(world: _native.LaunchedWorld, own: str) -> None:
    """Ends the job if process 0 continues otherwise, before their messages can get mixed up."""
    (first,) = world.broadcast({own: torch.empty(0, device="cpu")})
    if first == own:
        return
    if _CLOSE in (first, own):
        error = invalid(
            "one process closed a trainer before its first batch, while another started one; with resume, "
            "create each trainer, and read its global_step, epoch or state_dict(), in every process"
        )
    else:
        key = first or own
        error = invalid(f"only some processes were given {key}; pass it in every process", key)
    world.abort(error.message)
    raise error


def _leave(meeting: futures.Future[_Agreement]) -> None:
    with contextlib.suppress(Error):  # the other processes raise it
        agreement = meeting.result()
        _check_next_step(agreement.world, _CLOSE)
        if agreement.is_everywhere:
            agreement.world.close()
        else:
            agreement.world.abort(
                "a process closed its trainer before the others had the checkpoint's weights; read "
                "global_step or epoch in every process at the same point"
            )


def _has_timed_out(meeting: futures.Future[_Agreement]) -> bool:
    """Waits for the meeting, which has its own deadline."""
    error = meeting.exception()
    return isinstance(error, Error) and error.code == "timeout"
