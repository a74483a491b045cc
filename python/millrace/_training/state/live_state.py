"""With ``live=True``: the model and the optimizer hold the workers' state whenever user code runs."""

from collections.abc import Mapping

import torch
from torch import Tensor
from torch.utils.dlpack import from_dlpack

from ... import _native
from ..engine import Engine
from .former_memory import FormerMemory
from .updates import Updates


class LiveState:
    """A tensor shares the workers' memory where they offer an alias, and is copied otherwise.

    ``pull`` and ``push`` alternate. ``weights`` are the model's trained parameters and buffers.

    Between ``pull`` and ``push``, a shared weight is on a second storage for the same memory. Only the user's
    views then refer to that storage, and no conversion's, so ``former`` can tell whether there are any.
    """

    def __init__(
        self, engine: Engine, updates: Updates, weights: Mapping[str, Tensor], former: FormerMemory
    ) -> None:
        self._engine, self._updates, self._weights, self._former = engine, updates, weights, former
        self._for_user: dict[str, Tensor] = {}  # the shared weights, on those storages
        self._aliases: dict[str, Tensor] = {}
        self._copies: dict[str, Tensor] = {}  # the workers' values of the tensors without an alias
        # After `p.data = x`, the user may still hold the alias. It gets these values back at each pull.
        self._set_aside: dict[str, Tensor] = {}

    @property
    def shared_weights(self) -> dict[str, Tensor]:
        return {name: alias for name, alias in self._aliases.items() if name in self._weights}

    def pull(self, advanced: bool) -> None:
        """Hands the state to the user. It is read only if the workers have ``advanced``."""
        for name, values in self._set_aside.items():
            if (tensor := self._tensor(name)) is not None:
                tensor.data.copy_(self._aliases[name])
            self._aliases[name].copy_(values)
        self._set_aside = {}
        if advanced:
            self._read_state()
        self._rebind(self._for_user)

    def end(self) -> None:
        """Stops sharing with the workers. Call it after the last ``pull``."""
        self._rebind(self._aliases)
        for name, tensor in self._for_user.items():
            self._former.add(name, tensor)

    def _rebind(self, tensors: Mapping[str, Tensor]) -> None:
        for name in self._for_user:
            if _is_same_memory(self._weights[name], tensors[name]):
                self._weights[name].data = tensors[name]

    def _read_state(self) -> None:
        optimizer, in_python = self._updates.optimizer, self._updates.in_python
        names = [*self._weights, *(() if in_python else optimizer.state_names())]
        offered = self._engine.native.aliases() if all(each.is_cpu for each in self._weights.values()) else {}
        self._share({name: offered[name] for name in names if name in offered and not _is_count(name)})
        found = {name: offered[name].clone() for name in names if name in offered and _is_count(name)}
        unread = [name for name in names if name not in offered and not self._is_known(name)]
        found |= self._engine.call(_native.Trainer.read_state, unread) if unread else {}
        for name, value in found.items():
            if (tensor := self._tensor(name)) is None:
                optimizer.set_state(name, value.clone())
            else:
                tensor.data.copy_(value)
        self._copies |= found
        self._former.refresh({name: self._weights[name] for name in self._for_user})

    def push(self) -> dict[str, Tensor]:
        """Writes the user's changes into aliases, and returns the others."""
        self._former.apply_writes(self._weights)
        self._rebind(self._aliases)
        if self._updates.in_python:  # the optimizer's state is then its own
            self._aliases = self.shared_weights
            self._copies = {name: copy for name, copy in self._copies.items() if name in self._weights}
        for name, alias in self._aliases.items():
            tensor = self._tensor(name)
            if tensor is None:  # the optimizer's state was cleared
                self._updates.optimizer.set_state(name, alias.zero_().detach())
            elif tensor.shape == alias.shape and not _is_same_memory(tensor, alias):
                self._set_aside[name] = alias.clone()
                alias.copy_(tensor.detach().clone())
        changed = {}
        for name, copy in self._copies.items():
            tensor = self._tensor(name)
            value = torch.zeros_like(copy) if tensor is None else tensor.detach().to(copy)
            if value.shape == copy.shape and not torch.equal(value, copy):
                changed[name] = copy.copy_(value)
        return changed

    def _share(self, aliases: Mapping[str, Tensor]) -> None:
        for name, alias in aliases.items():
            if name in self._aliases and _is_same_memory(alias, self._aliases[name]):
                continue
            if name in self._weights:
                if name in self._for_user:
                    self._former.add(name, self._for_user[name])
                self._weights[name].data, self._for_user[name] = alias, from_dlpack(alias)
            else:
                self._updates.optimizer.set_state(name, alias.detach())
            self._copies.pop(name, None)
        self._aliases = dict(aliases)
        self._for_user = {name: each for name, each in self._for_user.items() if name in aliases}

    def _is_known(self, name: str) -> bool:
        """Whether this process's optimizer has computed the tensor, so that it need not be read."""
        is_own = self._updates.in_python and not self._engine.launched and name in self._copies
        return is_own and self._weights[name].grad is not None

    def _tensor(self, name: str) -> Tensor | None:
        return self._weights[name] if name in self._weights else self._updates.optimizer.get_state(name)


def _is_count(name: str) -> bool:
    """Whether it is the count of updates, which cannot be shared because PyTorch's dtype differs."""
    return name.endswith("/updates")


def _is_same_memory(one: Tensor, other: Tensor) -> bool:
    return one.data_ptr() == other.data_ptr() and one.stride() == other.stride()
