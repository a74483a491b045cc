"""Finds the checkpoint that a trainer resumes. Under a launcher, the processes must agree on it.

Their hosts may have different checkpoints, or none. A script may read the position, or create a trainer, in
only some processes. So a read only asks the other hosts, and the first batch checks what it was told.
"""

import contextlib
import json
from collections.abc import Sequence

import torch

from ... import _native
from ..._convert.module.state import named_tensors
from ..._errors import Error, invalid
from ..._launch.checkpoint_lookup import lookup
from ..._reports.events import Listener
from ..._script.config import Config
from ..engine import Engine
from .checkpoint import Checkpoint, Progress, find_checkpoint
from .other_hosts import OtherHosts, agree_on_checkpoint, send_weights

_CLOSE = "close"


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
        self._told: Progress | None = None  # to the script, before the processes agreed
        self._others: OtherHosts | None = None
        self._reads_together = False
        if engine.launched and any(choices):
            with contextlib.suppress(Error):  # the first batch reports a fault of the launcher's variables
                self._prepare_reads()

    def _prepare_reads(self) -> None:
        world = self._new_world()
        if world.backend() == "mpi":  # only the script's own thread can reach the others
            is_shared = world.is_on_one_host() or (self.checkpoint and self.checkpoint.is_shared)
            self._reads_together = not is_shared
        else:
            parallel = self._config.parallel
            self._others = OtherHosts(self._engine.run_dir, self._choices, self.checkpoint, parallel)

    @property
    def progress(self) -> Progress:
        return self.checkpoint.progress if self.checkpoint else Progress()

    @property
    def is_named(self) -> bool:
        """Whether ``resume`` is a path. Another checkpoint on another host is then an error."""
        return all(self._choices) and "auto" not in self._choices

    def agree(self) -> None:
        """Waits for the other processes, and takes the newest checkpoint that any of them has."""
        world, others, self._others = self._new_world(), self._others, None
        with lookup().starting(others.participant if others else None):
            world.join()
        agreement = agree_on_checkpoint(world, self._engine.run_dir, self._choices)
        self.checkpoint, self._is_everywhere = agreement.checkpoint, agreement.is_everywhere
        if note := agreement.note or (others and others.note):
            self._listener.console.note(note)
        if others is not None:
            others.note_start()
        if self._told not in (None, self.progress):
            error = invalid(
                f"the script was given global_step {self._told.step} before this process had met the others, "
                f"but the run resumes at step {self.progress.step}; pass the same resume in every process, "
                "and call plan(batch) before reading the position"
            )
            world.abort(error.message)
            raise error
        self._engine.world, self._engine.resume, self.is_agreed = world, agreement.resume, True

    def look_up(self) -> None:
        """Finds the position to tell the script before the first batch. One process may do that alone."""
        if self._reads_together:
            self.agree()
        elif self._told is None and self._others and (found := self._others.newest(self.is_named)):
            self.checkpoint = found.checkpoint
            if self._others.note:
                self._listener.console.note(self._others.note)
                self._others.note = ""
        self._told = self.progress

    def check_start(self, source: str) -> None:
        """Raises unless process 0 starts too, with weights from the same argument or key. Collective."""
        if self._engine.world is not None and not self._has_next_step:
            self._has_next_step = True
            _check_next_step(self._engine.world, source)

    def check_close(self) -> None:
        """Raises if process 0 starts, while this process closes before its first batch. Collective."""
        self.check_start(_CLOSE)

    def close(self) -> None:
        if self._others is not None:
            self._others.close()
            self._others = None

    def share_weights(self, model: torch.nn.Module) -> None:
        """Gives the model the checkpoint's weights from process 0, if this process lacks the files."""
        if self.checkpoint is None:
            return
        targets = named_tensors(model) if self.checkpoint.folder is None else {}
        if self._engine.world is not None and not self._is_everywhere:
            send_weights(self._engine.world, self.checkpoint, targets)
        elif self._others is not None and targets:
            self._others.fetch_weights(targets)

    def _new_world(self) -> _native.LaunchedWorld:
        return _native.LaunchedWorld(json.dumps(self._config.without_model()), self._engine.backend)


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
