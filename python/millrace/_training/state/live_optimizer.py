"""The state of an optimizer that the workers run. It gets their values when the script uses it."""

from collections.abc import Mapping

import torch
from torch import Tensor

from ..._convert.ir.half import master_dtype
from ..._script.optimizer import OptimizerReader
from .slot import OnUse, WatchedTensor, blank
from .writes import checksum


class LiveOptimizer:
    """Keeps a tensor in the optimizer for each that the workers have. An old one has no memory.

    The trainer itself never reads them, so they stay hidden during its calls.
    """

    def __init__(self, optimizer: OptimizerReader, on_use: OnUse) -> None:
        self._optimizer, self._on_use = optimizer, on_use
        self.slots: dict[str, WatchedTensor] = {}
        self.old: set[str] = set()
        self._places: dict[str, tuple[torch.optim.Optimizer, Tensor, str]] = {}
        self._checksums: dict[str, int] = {}  # of the current ones
        self._options: object = None  # those for which `_places` is complete

    @property
    def can_wait(self) -> bool:
        return not any(slot.has_views() for slot in self.slots.values() if not slot.is_watched)

    def expire(self) -> None:
        """Notes that the workers have advanced, and adds the tensors that their steps have created."""
        options = [
            (bool(group.get("momentum")), group.get("centered")) for _, group in self._optimizer.groups()
        ]
        if options != self._options:
            self._options = options
            for name in self._optimizer.used_state_names():
                self._places[name] = self._optimizer.place_of(name)
        for name in self._places if len(self._places) > len(self.slots) else ():
            if name not in self.slots:
                if self._entry(name) is None:
                    optimizer, parameter, key = self._places[name]
                    optimizer.state[parameter][key] = self._blank(name)
                self._adopt(name)
        self.old, self._checksums = set(self.slots), {}

    def receive(self, values: Mapping[str, Tensor]) -> None:
        for name in self.old:
            slot = self.slots[name]
            is_kept = not slot.is_watched and slot.has_views()
            slot.take_back()
            value = values[name] if name in values else _zeros(slot.tensor)
            if is_kept:
                slot.tensor.data.copy_(value)
            else:
                slot.tensor.data = self._optimizer.as_state(name, value)
            self._checksums[name] = checksum(slot.tensor)
        self.old = set()

    def hand_over(self) -> None:
        for name, slot in self.slots.items():
            if slot.is_watched:
                continue
            if name not in self.old:
                slot.lend()
                continue
            tensor = slot.tensor
            tensor.data = blank(tensor.shape, tensor.dtype, tensor.device)
            self.slots[name] = WatchedTensor(name, tensor, self._on_use)
            self.slots[name].watch()

    def take_back(self) -> None:
        for name in self._checksums:
            self.slots[name].take_back()

    def replaced(self) -> list[str]:
        """Names the tensors that the script has taken out of the optimizer."""
        return [name for name, slot in self.slots.items() if self._entry(name) is not slot.tensor]

    def edits(self, replaced: list[str]) -> dict[str, Tensor]:
        """Returns the script's changes since the last call. A removed tensor starts from zero again."""
        for name in replaced:
            (slot := self.slots[name]).take_back()
            if self._entry(name) is None:
                self._optimizer.set_state(name, _zeros(slot.tensor))
            self._adopt(name)
            self.old.discard(name)
            self._checksums[name] = 0
        before, self._checksums = (
            self._checksums,
            {n: checksum(self.slots[n].tensor) for n in self._checksums},
        )
        return {name: self.slots[name].tensor for name in before if before[name] != self._checksums[name]}

    def release(self) -> None:
        """Leaves the current tensors to the optimizer, and removes those without values."""
        for name in self.old - set(self.replaced()):
            optimizer, parameter, _ = self._places[name]
            optimizer.state.pop(parameter, None)
        for name, slot in self.slots.items():
            slot.take_back() if name in self.old else slot.release()
        self.slots, self.old, self._places, self._checksums, self._options = {}, set(), {}, {}, None

    def _blank(self, name: str) -> Tensor:
        _, parameter, key = self._places[name]
        like = self._optimizer.as_state(name, torch.zeros((), dtype=master_dtype([parameter])))
        return blank(like.shape if key == "step" else parameter.shape, like.dtype, like.device)

    def _entry(self, name: str) -> object:
        optimizer, parameter, key = self._places[name]
        return optimizer.state.get(parameter, {}).get(key)

    def _adopt(self, name: str) -> None:
        optimizer, parameter, key = self._places[name]
        tensor = optimizer.state[parameter][key] = torch.as_tensor(self._entry(name))
        self.slots[name] = WatchedTensor(name, tensor, self._on_use)


def _zeros(like: Tensor) -> Tensor:
    return torch.zeros(like.shape, dtype=like.dtype, device=like.device)
