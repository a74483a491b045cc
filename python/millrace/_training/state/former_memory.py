"""Keeps the user's views of live weights current, after the weights have moved to other memory."""

from collections.abc import Mapping

from torch import Tensor

from .initial_weights import has_other_views
from .writes import Writes


class FormerMemory:
    """Copies between weights and their former memory, for as long as something else refers to that."""

    def __init__(self) -> None:
        self._tensors: list[tuple[str, Tensor]] = []  # each with the name of its weight
        self._writes = Writes({})

    def add(self, name: str, tensor: Tensor) -> None:
        self._tensors.append((name, tensor))

    def refresh(self, weights: Mapping[str, Tensor]) -> None:
        """Copies the weights into their former memory."""
        self._tensors = [(name, old) for name, old in self._tensors if has_other_views(old)]
        current = {}
        for index, (name, old) in enumerate(self._tensors):
            new = weights.get(name, old)
            if (new.shape, new.dtype) == (old.shape, old.dtype) and new.data_ptr() != old.data_ptr():
                current[str(index)] = old.copy_(new.data)
        self._writes = Writes(current)

    def apply_writes(self, weights: Mapping[str, Tensor]) -> None:
        """Copies into the weights what the user has written through a view."""
        for index in self._writes.take(self._writes.tensors):
            name, old = self._tensors[int(index)]
            if name in weights:
                weights[name].data.copy_(old)
