"""What a loop of single steps has given the workers since the oldest point that they may return to."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from torch import Tensor

from ..._convert import Conversion
from ..._script.optimizer import Settings

MAX_BYTES = 512 << 20
MAX_STEPS = 1000


@dataclass
class LoggedStep:
    batch: list[Tensor]
    groups: list[Settings]
    graphs: tuple[Conversion, str] | None  # None: the first conversion's
    loss: float | None = None  # in process 0


class StepLog:
    """Holds steps and edits by the number of earlier steps. An edit precedes the step of its number."""

    def __init__(self) -> None:
        self.steps: dict[int, LoggedStep] = {}
        self.edits: dict[int, dict[str, Tensor]] = {}
        self.gap = ""  # a change since that point which the log does not hold
        self._sizes: dict[int, int] = {}  # in bytes; a replaced entry still counts

    @property
    def is_full(self) -> bool:
        return len(self.steps) >= MAX_STEPS or sum(self._sizes.values()) >= MAX_BYTES

    def add_step(self, step: int, logged: LoggedStep) -> None:
        self.steps[step] = logged
        self._count(step, logged.batch)

    def add_edits(self, step: int, values: Mapping[str, Tensor]) -> None:
        for name, value in values.items():
            self.edits.setdefault(step, {})[name] = value.detach().to("cpu", copy=True)
        self._count(step, values.values())

    def forget_before(self, step: int) -> None:
        for earlier in [each for each in self._sizes if each < step]:
            self.steps.pop(earlier, None)
            self.edits.pop(earlier, None)
            del self._sizes[earlier]

    def _count(self, step: int, tensors: Iterable[Tensor]) -> None:
        self._sizes[step] = self._sizes.get(step, 0) + sum(tensor.nbytes for tensor in tensors)
