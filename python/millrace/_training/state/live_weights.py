"""The model's trained parameters and buffers, which get the workers' values when the script uses them."""

from collections.abc import Mapping

from torch import Tensor

from .initial_weights import has_other_views
from .masters import Masters
from .slot import WatchedTensor, is_same_memory
from .writes import checksum


class LiveWeights:
    """A weight shares the workers' memory where they offer an alias, and is copied otherwise.

    ``hand_over`` and ``take_back`` alternate. The other methods need the weights taken back.
    """

    def __init__(self, slots: Mapping[str, WatchedTensor], trained: Mapping[str, Tensor]) -> None:
        self.slots, self._trained = slots, trained
        self.old: set[str] = set()  # the workers have newer values
        self.masters = Masters({})  # until the first `receive`, only the workers have them
        self._has_received = False
        self._shapes = {name: slot.tensor.shape for name, slot in slots.items()}
        self._aliases: dict[str, Tensor] = {}
        # Of the current weights in which edits are sought. None stands for a known edit.
        self._checksums: dict[str, int | None] = {
            name: checksum(slot.tensor, idle=True) for name, slot in slots.items()
        }
        # After `p.data = x`, the script may still hold the alias. It gets these values back.
        self._set_aside: dict[str, Tensor] = {}

    @property
    def can_wait(self) -> bool:
        """Whether the script can reach the values only through the tensors, where a use is noticed."""
        return not (self._set_aside or any(slot.has_views() for slot in self.slots.values()))

    def expire(self, keeps_stepped: bool) -> None:
        """Notes that the workers have advanced. ``keeps_stepped``: they got the results of an optimizer."""
        kept = {
            name
            for name in (
                self._checksums.keys() - self._aliases.keys() if keeps_stepped and self._has_received else ()
            )
            if self.slots[name].tensor.grad is not None
        }
        self.old = self.slots.keys() - kept
        self._checksums = {name: self._checksums[name] for name in kept}

    def receive(self, values: Mapping[str, Tensor], aliases: Mapping[str, Tensor]) -> None:
        """Makes the old weights current. Each is in one of the arguments."""
        if not self._has_received:
            self.masters, self._has_received = Masters(self._trained), True
        for name in self.old:
            target, value = self._target(name), aliases[name] if name in aliases else values[name]
            if target.shape != value.shape:
                continue
            if name in aliases and self._can_share(name, value):
                target.data = self._aliases[name] = value
            else:
                target.data.copy_(value)
                if name not in self._set_aside:
                    self._aliases.pop(name, None)
                self._checksums[name] = checksum(target)
        self.masters.round_into_model(self.old)
        self.old = set()

    def overwrite(self, name: str) -> None:
        """Makes a weight current without its values, because the script is about to replace them."""
        self.old.discard(name)
        self._checksums[name] = None

    def hand_over(self, is_saved: bool) -> None:
        """With ``is_saved``, edits of shared weights are sought too, because they outdate a checkpoint."""
        self.restore_aliases()
        for name in self._aliases.keys() - self.old - self._checksums.keys() if is_saved else ():
            self._checksums[name] = checksum(self._target(name))
        for name, slot in self.slots.items():
            slot.hide() if name in self.old else slot.lend()

    def restore_aliases(self) -> None:
        while self._set_aside:
            name, values = self._set_aside.popitem()
            self._aliases[name].copy_(values)

    def take_back(self) -> None:
        for slot in self.slots.values():
            slot.take_back()

    def edits(self) -> dict[str, Tensor]:
        """Returns the script's changes since the last call, unless they have reached the workers in place."""
        current = self.slots.keys() - self.old
        self.masters.follow_edits(current)
        changed = {}
        for name, before in self._checksums.items():
            now = self._checksums[name] = checksum(self._target(name), idle=not self._has_received)
            if now != before and self._target(name).shape == self._shapes[name]:
                changed[name] = self._target(name).detach()
        for name in current & self._aliases.keys():
            target, alias, former = self._target(name), self._aliases[name], self.slots[name].former
            if target.shape != alias.shape or is_same_memory(target, alias):
                continue
            changed[name], self._checksums[name] = target.detach().clone(), checksum(target)
            if former is not None and has_other_views(former):
                self._set_aside[name] = alias.clone()
            else:
                del self._aliases[name]
        return changed

    def _target(self, name: str) -> Tensor:
        return self.masters.values.get(name, self.slots[name].tensor)

    def _can_share(self, name: str, alias: Tensor) -> bool:
        """A weight with views stays in its memory, so that they stay views."""
        target = self._target(name)
        if is_same_memory(target, alias) or name in self.masters.values:
            return target.is_cpu
        has_layout = target.is_cpu and (target.dtype, target.stride()) == (alias.dtype, alias.stride())
        return has_layout and name not in self._set_aside and not self.slots[name].has_views()
