"""Keeps a model's recent conversions, and decides whether another one is worth its time."""

from collections import deque
from collections.abc import Callable, Iterator
from typing import Generic, TypeVar

MAX_CONVERSIONS = 32

# Causes of a new conversion. Any other is the name of a value that has changed.
OTHER_SIZE = "the size of an input"
OTHER_ARGUMENTS = "an argument or the gradient mode"

# After so many conversions for one cause, each of which served only a few calls, converting pauses.
_MAX_SHORT_LIVED, _FEW_CALLS, _FIRST_PAUSE = 6, 4, 32
# Sizes get more: a model may need one for each range of lengths. One that fits a single size counts more.
_MAX_FOR_SIZES, _WEIGHT_OF_FIXED_SIZE = 9, 4
# Converting a long loop over tokens takes as long as hundreds of its calls in Python.
_MANY_OPERATORS, _LONG_PAUSE = 500, 512

Entry = TypeVar("Entry")


class ConversionCache(Generic[Entry]):
    """Iterates over its entries, the most recently used first. The owner counts its ``calls``.

    Nothing here reads a clock, so the processes of a launcher decide alike, and so do repeated runs.
    """

    def __init__(self, on_drop: Callable[[Entry], None] = lambda entry: None) -> None:
        self.calls = 0
        self._on_drop = on_drop
        self._entries: list[Entry] = []
        self._history: dict[str, deque[int]] = {}  # the calls that converted, by cause
        self._pauses: dict[str, tuple[int, int]] = {}  # the call that ends each, and its length

    def __iter__(self) -> Iterator[Entry]:
        return iter(list(self._entries))

    def __len__(self) -> int:
        return len(self._entries)

    def use(self, entry: Entry) -> None:
        """Adds the entry, or moves it to the front."""
        self._entries = [entry, *(other for other in self._entries if other is not entry)]
        while len(self._entries) > MAX_CONVERSIONS:
            self.drop(self._entries[-1])

    def drop(self, entry: Entry) -> None:
        self._entries = [other for other in self._entries if other is not entry]
        self._on_drop(entry)

    def clear(self) -> None:
        for entry in self:
            self.drop(entry)

    def is_paused(self, cause: str) -> bool:
        return self.calls < self._pauses.get(cause, (0, 0))[0]

    def count_conversion(self, cause: str) -> None:
        """Counts a conversion, and pauses if they are frequent. Pauses double while the cause persists."""
        end, length = self._pauses.get(cause, (0, 0))
        history = self._record(cause, 1)
        is_frequent = len(history) == history.maxlen and self.calls - history[0] < _FEW_CALLS * len(history)
        if is_frequent or (length and self.calls < end + _FEW_CALLS):
            length = 2 * length or _FIRST_PAUSE
            self._pauses[cause] = (self.calls + length, length)

    def count_fixed_size(self, operators: int) -> None:
        """Notes that the latest conversion, of so many operators, had to fix a size that changes."""
        self._record(OTHER_SIZE, _WEIGHT_OF_FIXED_SIZE - 1)
        if operators > _MANY_OPERATORS:
            self._pauses[OTHER_SIZE] = (self.calls + _LONG_PAUSE, _LONG_PAUSE)

    def pauses(self) -> dict[str, int]:
        """Returns the number of calls that are left of each pause, by its cause."""
        return {cause: end - self.calls for cause, (end, _) in self._pauses.items() if end > self.calls}

    def pause(self, cause: str, calls: int) -> None:
        self._pauses[cause] = (self.calls + calls, calls)

    def _record(self, cause: str, weight: int) -> deque[int]:
        limit = _MAX_FOR_SIZES if cause == OTHER_SIZE else _MAX_SHORT_LIVED
        history = self._history.setdefault(cause, deque(maxlen=limit))
        history.extend([self.calls] * weight)
        return history
