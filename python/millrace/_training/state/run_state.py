"""What a checkpoint holds of Python's side of a run, and how calls of ``fit`` count epochs."""

import dataclasses
from collections.abc import Callable, Sequence

from torch import Tensor

from ..._errors import Error
from ..metrics import Monitor
from ..serialization import Packer, decode, encode, equal, pack, unpack
from .callback_states import load_callbacks, save_callbacks
from .checkpoint import Progress
from .constants import SavedConstants
from .model_link import ModelLink
from .updates import SavedOptimizer, SavedSettings, Updates


class RunState:
    """Saves and restores that state. A restarted script's calls of ``fit`` skip what it has done."""

    def __init__(self, updates: Updates, link: ModelLink, callbacks: Sequence[object]) -> None:
        self._updates, self._link, self._callbacks = updates, link, callbacks
        self.monitor = Monitor()
        self.record_constants: Callable[[], SavedConstants] = SavedConstants
        self._fitted = 0  # the epoch at which the last call ended
        self._calls = 0
        self.announced: int | None = None  # the last epoch that has reached on_epoch, if that matters
        self.flags: dict[str, bool] = {}  # modes and requires_grad that have changed during the run
        self.fallback = ""  # why Python calls the model
        self._last_stop: dict[tuple[int, int], int] = {}  # by stop(); joins `_stopped` at the next call
        self._unfinished: tuple[int, int] | None = None  # the epochs and last epoch of a call that raised
        self._stopped: dict[tuple[int, int], int] = {}  # by call and last epoch: where it ended early
        self._after_fit: SavedSettings | None = None  # the settings, unless training has gone on since
        self._resumed: SavedSettings | None = None  # the checkpoint's settings, until a call reaches it
        self._saved_settings: SavedSettings | None = None

    def text(self) -> str:
        self._saved_settings = self._updates.settings()
        state = {
            "settings": self._saved_settings,
            "after_fit": self._after_fit,
            "monitor": pack(dataclasses.asdict(self.monitor)),
            "stopped": self._stopped,
            "flags": self.flags,
            "fallback": self.fallback,
            "announced": self.announced,
            "constants": self.record_constants(),
        }
        return encode(state | self._large_state({}))

    def tensors(self) -> dict[str, Tensor]:
        tensors: dict[str, Tensor] = {}
        self._large_state(tensors)
        return tensors

    def _large_state(self, tensors: dict[str, Tensor]) -> dict[str, object]:
        frozen = Packer(tensors).pack(self._link.modified_frozen())
        optimizers = self._updates.python_state(tensors)
        callbacks = save_callbacks(self._callbacks, tensors)
        return {"frozen": frozen, "optimizers": optimizers, "callbacks": callbacks}

    def has_unsaved_settings(self) -> bool:
        return self._saved_settings is not None and not equal(self._saved_settings, self._updates.settings())

    def load(
        self, text: str, tensors: dict[str, Tensor], at: Progress
    ) -> tuple[list[str], list[SavedOptimizer] | None]:
        """Returns the settings that differ from the checkpoint's, and the state of Python's optimizers."""
        self._updates.settings()  # records the initial ones
        if not text:
            self._updates.schedulers.catch_up(at.step, at.epoch)
            return [], None
        state = decode(text, "state of the optimizer")
        load_callbacks(self._callbacks, state.get("callbacks", ()), tensors)
        try:
            self.monitor, self._stopped = Monitor(**unpack(state["monitor"])), dict(state["stopped"])
            self._after_fit, self.announced = state["after_fit"], state.get("announced")
            self._link.restore_frozen(unpack(state["frozen"], None, tensors))
            differences = self._updates.load_settings(state["settings"], at.step, at.epoch)
            self._resumed = None if differences else state["settings"]
            return differences, state["optimizers"]
        except (LookupError, TypeError) as error:
            raise Error("the checkpoint's state of the optimizer is damaged", code="bad-file") from error

    @property
    def is_repeating(self) -> bool:
        """Whether the script has repeated a call, and has not yet reached the checkpoint."""
        return self._calls > 0 and self._resumed is not None

    def begin_fit(self, epochs: int, at: Progress) -> int:
        """Returns the epoch at which this call ends."""
        self._stopped |= self._last_stop
        if self._unfinished is None:
            self._calls += 1
            last = self._stopped.get((self._calls, self._fitted + epochs), self._fitted + epochs)
        else:
            repeats = self._unfinished[0] == epochs and self._unfinished[1] > at.epoch
            last = self._unfinished[1] if repeats else at.epoch + epochs
        self._unfinished = (epochs, last)
        # Between repeated calls, the script may have stepped a scheduler a second time.
        if self._resumed is not None and last == at.epoch and at.step_in_epoch == 0:
            self._updates.load_settings(self._after_fit or self._resumed, at.step, at.epoch)
            self._resumed = None
        elif self._resumed is not None and last > at.epoch and self._calls > 1:
            self._updates.load_settings(self._resumed, at.step, at.epoch)
        return last

    def note_step(self) -> None:
        self._after_fit = self._resumed = None

    def note_stop(self, epoch: int) -> None:
        """Notes that early stopping has ended this call, so that a repeated call does not continue it."""
        assert self._unfinished is not None
        self._stopped[self._calls, self._unfinished[1]] = epoch
        self.monitor.since_best = 0

    def end_fit(self, last: int, at: Progress, stopped: bool) -> None:
        self._last_stop = {(self._calls, last): at.epoch} if stopped else {}
        self._fitted, self._unfinished = min(last, at.epoch), None
        if last >= at.epoch:
            self.monitor.is_active = False
            self._after_fit = self._updates.settings()
