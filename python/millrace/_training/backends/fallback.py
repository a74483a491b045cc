"""Decides whether what does not convert whole may run in Python, and remembers why it does."""

import contextlib
from collections.abc import Iterator

from ..._errors import Error, warn
from ..._native import ExecutionPath
from ..._parallel.layout import Layout
from ..._parallel.routing.dispatch import Dispatcher
from ..._script.config import Config
from ..._script.devices import device_of
from .eager_model import EagerModel

_CONSEQUENCES = {
    "train": "trains in Python, with the submodules that convert on the workers (see millrace.explain)",
    "evaluate": "is evaluated in PyTorch for such batches, without the workers",
    "predict": "predicts in PyTorch for such inputs, without the workers",
}


class Fallback:
    """``reasons`` tells, by purpose, why Python calls the model."""

    def __init__(
        self, eager: EagerModel, config: Config, processes: int, launched: bool, forbidden: bool
    ) -> None:
        self._eager, self.config = eager, config
        self._processes, self._launched, self._forbidden = processes, launched, forbidden
        self.reasons: dict[str, str] = {}
        self.conversions = 0  # of the whole model
        self.pauses: dict[str, int] = {}  # of converting, by cause
        self.mismatch = ""  # that a repeated comparison has found

    def hand_over(self, dispatcher: Dispatcher) -> None:
        """Keeps the attached model from repeating the conversions that have led here."""
        for cause, calls in self.pauses.items():
            dispatcher.conversions.cache.pause(cause, calls)
        dispatcher.runtime.mismatch = self.mismatch

    def layout(self) -> Layout:
        """For the submodules that convert. Raises for a key that they do not support."""
        train = dict(self.config.train)
        if self._processes == 1 and device_of(self._eager.model).type != "cpu":
            train.pop("device", None)  # Python calls the model where it is
        return Layout(ExecutionPath.FALLBACK, self.config.parallel, train, self._processes, False)

    def is_possible(self, purpose: str) -> bool:
        return not self._forbidden and self._obstacle(purpose) is None

    def check_division(self, whole_batch: str) -> None:
        """Raises if the layout divides a batch that the conversion cannot. Otherwise the planner would."""
        parallel = self.config.parallel
        replicas = parallel.get("replicas", 1)
        parts = parallel.get("microbatches", 1) * (max(replicas) if isinstance(replicas, list) else replicas)
        replicates = parallel.get("plan") == "data-parallel" and parallel.get("workers") != 1
        divides = parts > 1 or replicates or "microbatch_size" in parallel
        if whole_batch and divides and self.is_possible("train"):
            raise Error(f"this layout divides the batch, but {whole_batch}", code="unsupported")

    def check_batch(self, purpose: str, batch: object, objection: Error, gradients: bool = False) -> None:
        """Raises if PyTorch cannot run the batch either."""
        if not self._eager.has_values():
            return
        try:
            self._eager.try_batch(purpose, batch, gradients)
        except Error as failure:
            if objection.code != "invalid-argument":
                raise
            if failure.message not in objection.message:
                objection.message += f"; {failure.message}"
            raise objection from failure.__cause__

    @contextlib.contextmanager
    def on_failure(self, purpose: str, batch: object) -> Iterator[None]:
        """Turns the failure of a conversion into a reason, or raises it."""
        try:
            yield
        except Exception as error:
            rejection = error if isinstance(error, Error) else Error(f"its conversion failed with {error!r}")
            if self._forbidden or rejection.key is not None or rejection.file is not None:
                raise
            self.check_batch(purpose, batch, rejection, gradients=purpose == "train")
            self.accept(purpose, rejection)

    def accept(self, purpose: str, rejection: Error) -> None:
        """Records the rejection as a reason, or raises it if the model may not run in Python."""
        if self._forbidden:
            raise rejection
        if obstacle := self._obstacle(purpose):
            what, rejection.key = obstacle
            rejection.message += f" ({what} needs a model that converts whole)"
            raise rejection
        self.record(purpose, rejection.message)

    def record(self, purpose: str, reason: str) -> None:
        warn(f"millrace: {type(self._eager.model).__name__} {_CONSEQUENCES[purpose]}: {reason}")
        self.reasons[purpose] = reason

    def _obstacle(self, purpose: str) -> tuple[str, str | None] | None:
        """What needs a whole conversion, and its key."""
        if not self._eager.has_values():
            return "the meta device", None
        if self._launched:
            return "Trainer under a launcher, unlike millrace.parallelize,", None
        try:
            if purpose == "train":
                self.layout()
        except Error as error:
            table, _, key = (error.key or "").partition(".")
            return f"{key} = {getattr(self.config, table, {}).get(key)!r}", error.key
        return None
