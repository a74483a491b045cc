"""Without ``live=True``: the workers train a copy, and the model is stale until the trainer closes."""

import functools
from collections.abc import Callable, Mapping

import torch
from torch import Tensor

from ... import _native, _torch
from ..._errors import warn
from ..._optimizer import OptimizerReader
from ..engine import Engine
from .writes import Writes


class _OwnHook:
    """A hook that becomes one without effect when the model is copied or pickled."""

    def __init__(
        self, function: Callable[..., None] | None = None, on_copy: Callable[[], None] | None = None
    ) -> None:
        self._function, self._on_copy = function, on_copy

    def __call__(self, *arguments: object) -> None:
        if self._function is not None:
            self._function(*arguments)

    def __reduce__(self) -> tuple[object, ...]:
        if self._on_copy is not None:
            self._on_copy()
        return _OwnHook, ()


class PrivateState:
    """Warns when stale state is used or changed, and passes on what ``load_state_dict`` loads.

    ``pull`` and ``push`` are as in ``LiveState``. Its hooks are on the model from ``pull`` to ``push``.
    """

    def __init__(
        self,
        engine: Engine,
        optimizer: OptimizerReader,
        model: torch.nn.Module,
        weights: Mapping[str, Tensor],
    ) -> None:
        self._engine, self._optimizer, self._weights = engine, optimizer, weights
        self._writes = Writes(weights, idle=True)
        self._names = {id(tensor): name for name, tensor in weights.items()}
        self._stale: set[str] = set()
        self._loaded: set[str] = set()
        self._overwritten: set[str] = set()  # changed while stale
        self._model = model
        self._entries = self._optimizer_entries()
        self._is_optimizer_stale = False
        self._was_stale = False
        self._warned: set[str] = set()
        self._hooks: list[tuple[_torch.Hooks, _OwnHook]] = []
        for module in model.modules():
            if own := self._own_tensors(module):
                call, save = (functools.partial(self._use, verb, own) for verb in ("called", "saved"))
                self._hooks += [
                    (_torch.forward_pre_hooks(module), _OwnHook(call)),
                    (_torch.save_hooks(module), _OwnHook(save, on_copy=save)),
                    (_torch.load_hooks(module), _OwnHook(functools.partial(self._load, own))),
                ]
        for each in optimizer.optimizers:
            hooks = getattr(each, _torch.OPTIMIZER_SAVE_HOOKS, {})  # a wrapper may have none
            self._hooks.append((hooks, _OwnHook(self._save_optimizer)))

    def pull(self, advanced: bool) -> None:
        if advanced:
            self._stale, self._is_optimizer_stale = set(self._weights), True
        for hooks, hook in self._hooks if self._stale or self._is_optimizer_stale else ():
            hooks[-id(self)] = hook

    def push(self) -> dict[str, Tensor]:
        self.remove_hooks()
        # Reading all weights at every step would be slow, so only the first step and closing do.
        changed = self._find_changes(thorough=not self._was_stale)
        self._was_stale |= bool(self._stale)
        before, self._entries = self._entries, self._optimizer_entries()
        if replaced := {
            name for name, entry in self._entries.items() if entry is not before.get(name, entry)
        }:
            changed |= self._replaced_state(replaced)
        return changed

    def remove_hooks(self) -> None:
        for hooks, _ in self._hooks:
            hooks.pop(-id(self), None)

    def withdraw(self) -> None:
        """Removes the hooks, and the empty entries that it has added to the optimizers' state."""
        self.remove_hooks()
        empty, self._entries = {id(entry) for entry in self._entries.values() if not entry}, {}
        for optimizer in self._optimizer.optimizers if empty else ():
            for parameter in [key for key, entry in optimizer.state.items() if id(entry) in empty]:
                del optimizer.state[parameter]

    def accept_weights(self) -> None:
        """Notes that the model has received the workers' weights."""
        self._writes.accept(self._weights)
        self._stale, self._overwritten = set(), set()

    def has_conflict(self) -> bool:
        """Whether writing back would overwrite a change by the user."""
        self._loaded |= self._find_changes(thorough=True).keys()
        return bool(self._overwritten)

    def write_back(self, closing: bool) -> None:
        """Makes model and optimizer current. On ``closing``, the optimizer takes the workers' memory."""
        self._find_changes(thorough=True)
        if closing:
            self._warn_of_removed_weights()
        _native.return_freed_memory()
        shared = self._engine.native.aliases() if closing else {}
        names = [*self._weights, *self._optimizer.state_names()]
        values = self._engine.call(_native.Trainer.read_state, [name for name in names if name not in shared])
        for name, value in (values | {name: shared[name] for name in names if name in shared}).items():
            if name not in self._weights:
                self._optimizer.set_state(name, value)
            elif value.shape == self._weights[name].shape:
                self._weights[name].detach().copy_(value)
        self._optimizer.count_steps(self._engine.native.position()[0])
        self.accept_weights()
        self._is_optimizer_stale = False

    def _warn_of_removed_weights(self) -> None:
        present = {id(each) for each in (*self._model.parameters(), *self._model.buffers())}
        if removed := [name for name in self._stale if id(self._weights[name]) not in present]:
            warn(
                f"model.{min(removed)} was removed or replaced while the model was stale, so whatever was "
                "made from it lacks the training; close the trainer first, or pass live=True"
            )

    def _optimizer_entries(self) -> dict[str, object]:
        """Returns each parameter's entry in its optimizer's state, and adds empty ones.

        Clearing the state, or loading another, then shows as a replaced entry.
        """
        if self._optimizer.name is None:  # it steps in Python
            return {}
        owners, parameters = self._optimizer.owners, self._optimizer.named_parameters()
        return {name: owners[name].state.setdefault(each, {}) for name, each in parameters.items()}

    def _find_changes(self, thorough: bool) -> dict[str, Tensor]:
        self._overwritten |= self._writes.touched() & self._stale
        written = set(self._writes.take(self._weights if thorough else self._weights.keys() - self._stale))
        loaded, self._loaded = self._loaded, set()
        self._overwritten |= written & self._stale
        if self._overwritten:
            self._warn_once(
                "changed",
                f"model.{min(self._overwritten)} changed after training began, while the model was stale; "
                "training ignores this, and closing overwrites it. Pass live=True, or use load_state_dict",
            )
        return {name: self._weights[name].detach() for name in (written - self._stale) | loaded}

    def _replaced_state(self, parameters: set[str]) -> dict[str, Tensor]:
        given = self._optimizer.read_state()
        return {
            name: given.get(name, torch.zeros_like(value))
            for name, value in self._engine.call(_native.Trainer.optimizer_state).items()
            if name.rpartition("/")[0] in parameters
        }

    def _own_tensors(self, module: torch.nn.Module) -> dict[str, str]:
        tensors = {**_torch.parameters(module), **_torch.buffers(module)}
        return {key: self._names[id(tensor)] for key, tensor in tensors.items() if id(tensor) in self._names}

    def _load(
        self, own: Mapping[str, str], state: Mapping[str, object], prefix: str, *unused: object
    ) -> None:
        for key, name in own.items():
            value, weight = state.get(prefix + key), self._weights[name]
            # The model's own state dict holds no new values.
            if isinstance(value, Tensor) and value.shape == weight.shape and not _shares(value, weight):
                self._loaded.add(name)
                self._stale.discard(name)
                self._overwritten.discard(name)

    def _use(self, verb: str, own: Mapping[str, str], *unused: object) -> None:
        if not self._stale.isdisjoint(own.values()):
            self._warn_once(
                verb,
                f"the model is {verb} with stale weights: it gets the trained ones when the trainer closes. "
                "Pass live=True, or use trainer.predict and trainer.state_dict",
            )

    def _save_optimizer(self, *unused: object) -> None:
        self._warn_once(
            "optimizer",
            "the optimizer's state is stale until the trainer closes; pass live=True, or use save_checkpoint",
        )

    def _warn_once(self, kind: str, message: str) -> None:
        if kind not in self._warned:
            self._warned.add(kind)
            warn(message)


def _shares(one: Tensor, other: Tensor) -> bool:
    return one.data_ptr() == other.data_ptr()
