"""How the script can compute the bytes of a worker's storage again, after it has lost that worker."""

from collections.abc import Iterable
from typing import ClassVar, Protocol

from torch import Tensor

_STEP_BYTES = 2 << 10  # of the Python objects that describe one result
_REVIEWED_BYTES = 32 << 20  # the growth of all histories between two reviews


class RepeatableOperator(Protocol):
    """An operator that has run. ``serial`` gives their order. ``repeat`` gives its results their values."""

    serial: int
    inputs: list["Contents"]

    def repeat(self) -> None: ...


class Contents:
    """The bytes of a storage at one time: ``values`` that nobody writes, or the result of a ``step``.

    ``kept_bytes`` is the script's memory that all of them take, without the values that are ``is_borrowed``.
    """

    kept_bytes: ClassVar[int] = 0
    _reviewed_bytes: ClassVar[int] = 0  # the least of those since the last review
    __slots__ = ("__weakref__", "_size", "step", "values")

    def __init__(
        self, values: Tensor | None, step: RepeatableOperator | None = None, is_borrowed: bool = False
    ) -> None:
        self._size = 0 if is_borrowed else _STEP_BYTES if values is None else values.numel()
        self.values, self.step = values, step
        Contents.kept_bytes += self._size

    def __del__(self) -> None:
        kind = type(self)  # at exit, the module's names may be gone
        kind.kept_bytes -= self._size
        kind._reviewed_bytes = min(kind._reviewed_bytes, kind.kept_bytes)

    @classmethod
    def begin_review(cls) -> bool:
        """Whether the histories have grown so much that the caller should try to shorten them."""
        if is_due := cls.kept_bytes > cls._reviewed_bytes + _REVIEWED_BYTES:
            cls._reviewed_bytes = cls.kept_bytes
        return is_due


def restore(wanted: Iterable[Contents]) -> None:
    """Gives them their values. Each step runs once, and a result is freed after its last reader."""
    steps: dict[int, RepeatableOperator] = {}
    unvisited = list(wanted)
    while unvisited:
        if (step := unvisited.pop().step) is not None and step.serial not in steps:
            steps[step.serial] = step
            unvisited += step.inputs
    for serial in sorted(steps):
        steps.pop(serial).repeat()
