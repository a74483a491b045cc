"""The interface of a run's two backends, and the parts of the run that they share with it."""

from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

import torch
from torch import Tensor

from ... import _native
from ..._convert.module.batch import Loss
from ..._convert.module.state import patched
from ..._convert.weights.weights import Weights
from ..._errors import warn
from ..._formats.documents import RunConfig
from ..._parallel.reporting.report import Explanation
from ..._reports.events import Event, Listener
from ..._reports.plan import Plan
from ..._reports.verification import Verification
from ..._script.config import Config
from ..._script.optimizer import Settings
from ..._system.openmp import end_own_team
from ..data.columns import Columns
from ..data.data import LossSums
from ..engine import Engine
from ..state.checkpoint import Checkpoint, Progress
from ..state.constants import Constants
from ..state.model_link import ModelLink
from ..state.pinned_weights import PinnedWeights
from ..state.resume import ResumePoint
from ..state.run_state import RunState
from ..state.sources import Sources
from ..state.updates import SavedOptimizer, Updates
from .eager_model import EagerModel
from .fallback import Fallback

_LONG_STEP_S = 0.02


class Backend(Protocol):
    """Computes a run's steps, evaluations and predictions, and holds its weights."""

    columns: Columns

    def plan_for(self, batch: object) -> Plan: ...
    def show_plan(self) -> None: ...
    def explain(self) -> Explanation: ...
    def verify(self, batch: object, tensors: list[Tensor]) -> Verification: ...
    def predict(self, inputs: object) -> object: ...
    def close(self) -> None: ...

    # What the native trainer gets for a step: the batch's tensors, or None if its graphs do not accept
    # the batch, and the settings of its optimizer.
    def tensors(self, purpose: str, batch: object) -> list[Tensor] | None: ...
    def groups(self, step: int) -> list[Settings]: ...

    # Evaluation. `evaluate` gets a batch that `tensors` has refused. It adds the batch to `sums`, or returns
    # True if the workers now accept it.
    def prepare_evaluation(self, example: object) -> None: ...
    def evaluate(self, batch: object, sums: LossSums) -> bool: ...

    # Following the user's changes. `change` names one that requires another conversion. `follow_model`
    # makes that conversion, and returns False if the run must continue in Python instead.
    def change(self) -> str | None: ...
    def follow_model(self, trains: bool, converts: bool) -> bool: ...
    def follow_optimizer(self) -> None: ...
    def follow_edits(self, checks_evaluation: bool = False) -> None: ...

    # The weights. `state_dict` copies them, but frozen ones only with `copies_frozen`. `changed_tensors`
    # names those that the run trains or has written. `write_model` writes the run's model folder, after a
    # checkpoint or at the end of `fit`.
    def resume(self, optimizers: list[SavedOptimizer] | None, tensors: Mapping[str, Tensor]) -> None: ...
    def has_unsaved_weights(self) -> bool: ...
    def state_dict(self, copies_frozen: bool = True) -> dict[str, Tensor]: ...
    def changed_tensors(self) -> set[str]: ...
    def export(self, path: str, max_shard_bytes: int) -> None: ...
    def write_model(self, run_dir: Path, ends_fit: bool = False) -> None: ...


@dataclass(eq=False)
class RunContext:
    """The part of a ``Run`` that stays when its backend changes."""

    model: torch.nn.Module
    loss: Loss | None
    weights: Weights
    updates: Updates
    config: Config
    engine: Engine
    listener: Listener
    resume: ResumePoint
    live: bool
    leads: bool
    forbids_fallback: bool

    def __post_init__(self) -> None:
        self.eager = EagerModel(self.model, self.loss)
        self.fallback = Fallback(
            self.eager, self.config, self.engine.processes, self.engine.launched, self.forbids_fallback
        )
        may_share = self.config.parallel.get("replan", "never") == "never"  # shared memory fixes the plan
        self.link = ModelLink(self.model, self.engine, self.updates, self.live, may_share)
        self.constants = Constants(self.model)
        self.state = RunState(self.updates, self.link, self.listener.callbacks)
        self.sources = Sources(self.model, self.weights)
        self.pinned = PinnedWeights()
        self.settings: RunConfig = {}  # the complete configuration
        self.batches: dict[int, object] = {}  # not yet trained on, by step
        self.shards = 1  # of each training batch; the user has passed this process one of them
        self.was_activated = False  # the native trainer has loaded its state
        self._position = self.resume.progress
        self.known_plan: Plan | None = None  # None until `plan` fetches it
        self._warned: set[str] = set()

    @property
    def checkpoint(self) -> Checkpoint | None:
        """The checkpoint that the run resumes."""
        return self.resume.checkpoint

    @property
    def is_active(self) -> bool:
        return self.was_activated and self.engine.running

    @property
    def position(self) -> Progress:
        if self.is_active and not self.engine.is_busy_elsewhere:
            self._position = Progress(*self.engine.native.position())
        return self._position

    @property
    def steps(self) -> int:
        """The steps since the start or the resume."""
        return self.position.step - self.resume.progress.step

    @property
    def plan(self) -> Plan:
        return self.known_plan or self.read_plan()

    def read_plan(self) -> Plan:
        """Fetches the plan from the native trainer, which first sets up the run if necessary."""
        self.known_plan = None
        end_own_team()  # as for the steps, so that the profile predicts them
        document, step_s, slow_step_s, drawing = self.engine.call(_native.Trainer.plan)
        self.known_plan = Plan(document, step_s, drawing, self.listener.summary, slow_step_s)
        return self.known_plan

    def free_cores(self) -> None:
        """Ends this thread's OpenMP team before a long step, because an idle team slows the workers."""
        if self.known_plan is not None and self.known_plan.step_s > _LONG_STEP_S:
            end_own_team()

    def handling(self, **handlers: Callable[[Event], bool | None]) -> AbstractContextManager[None]:
        """Temporarily sets the listener's handlers for these kinds of event."""
        return patched(self.listener, "handlers", self.listener.handlers | handlers)

    def warn_once(self, message: str) -> None:
        if message not in self._warned:
            self._warned.add(message)
            warn(message)
