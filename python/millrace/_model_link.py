"""Hands the state of a converted model back and forth between the user's code and the workers."""

import contextlib
from collections.abc import Iterator, Mapping

import torch
from torch import Tensor

from ._convert import Conversion
from ._convert.state import named_tensors
from ._engine import Engine
from ._live_state import LiveState
from ._private_state import PrivateState
from ._updates import Updates
from ._writes import Writes

_SMALL = 1 << 12  # elements of a frozen tensor that is cheap to read at every step


class ModelLink:
    """At any time the state is with the user, who may read and change it, or with the workers."""

    def __init__(self, model: torch.nn.Module, engine: Engine, updates: Updates) -> None:
        self._model, self._engine, self._updates = model, engine, updates
        self._state: LiveState | PrivateState | None = None  # None for a model on the meta device
        self._weights: dict[str, Tensor] = {}
        self._sources: dict[str, Tensor] = {}
        self._frozen = Writes({})
        self._modified: set[str] = set()  # trained or written during this run
        self._with_user = True
        self.advanced = False  # the workers have changed the state since the user had it
        self.changed_constant: str | None = None  # whose old value a graph may hold

    @property
    def is_live(self) -> bool:
        return isinstance(self._state, LiveState)

    def attach(self, training: Conversion) -> None:
        """The model has the values that the workers start from."""
        tensors = {name: tensor for name, tensor in named_tensors(self._model).items() if not tensor.is_meta}
        kinds = {
            each["name"]: each["kind"] for each in training.manifest["tensors"] if each["name"] in tensors
        }
        self._weights = {name: tensors[name] for name, kind in kinds.items() if kind != "constant"}
        self._frozen = Writes({name: tensors[name] for name, kind in kinds.items() if kind == "constant"})
        self._modified.update(self._weights)
        self._sources, self.changed_constant = training.tensors, None
        if not training.weights.in_files:
            self._state = PrivateState(self._engine, self._updates.optimizer, self._model, self._weights)

    def modified_frozen(self) -> dict[str, Tensor]:
        """The workers' checkpoints omit frozen tensors, but a restarted script does not have these."""
        return {name: tensor for name, tensor in self._frozen.tensors.items() if name in self._modified}

    def restore_frozen(self, values: Mapping[str, Tensor]) -> None:
        for name, tensor in self._frozen.tensors.items():
            if name in values and values[name].shape == tensor.shape:
                tensor.detach().copy_(values[name])
                self._modified.add(name)

    def make_live(self) -> None:
        """While the workers have the state."""
        if isinstance(self._state, PrivateState):
            self._state.has_conflict()  # warns
            self._state = LiveState(self._engine, self._updates, self._weights, self._sources)
        self.advanced = True
        with self.user():
            pass

    @contextlib.contextmanager
    def workers(self) -> Iterator[None]:
        if not self._with_user:
            yield
            return
        try:
            self._push()
            yield
        finally:
            self._pull()

    @contextlib.contextmanager
    def user(self) -> Iterator[None]:
        if self._with_user:
            yield
            return
        try:
            self._pull()
            yield
        finally:
            self._push()

    def write_back(self, keep_changes: bool = False) -> bool:
        """Makes model and optimizer current. With ``keep_changes``, fails if the user has changed them."""
        with self.workers():
            if isinstance(self._state, PrivateState):
                if keep_changes and self._state.has_conflict():
                    return False
                self._state.write_back()
                self.advanced = False
            elif self._state is not None:
                self._state.pull(advanced=True)
                self._state.push()
        return True

    def detach(self) -> None:
        if isinstance(self._state, PrivateState):
            self._state.remove_hooks()
        elif self._state is not None:
            self._state.pull(advanced=False)
        self._state, self._frozen = None, Writes({})

    def _pull(self) -> None:
        self._with_user = True
        if self._state is not None:
            self._state.pull(self.advanced and self._engine.running)
        self.advanced = False

    def _push(self) -> None:
        self._with_user = False
        changed = self._changed_frozen() | ({} if self._state is None else self._state.push())
        if self._engine.running and (changed or (self._engine.launched and not self._engine.in_call)):
            self._engine.call("load_state", changed)

    def _changed_frozen(self) -> dict[str, Tensor]:
        """Workers in this process read frozen tensors in place, so they see every write."""
        tensors = self._frozen.tensors
        reads_all = self.is_live and self._engine.processes > 1
        changed = {}
        for name in self._frozen.take(
            {name for name, t in tensors.items() if reads_all or t.numel() <= _SMALL}
        ):
            self._modified.add(name)
            if tensors[name].shape == self._sources[name].shape:
                changed[name] = tensors[name].detach()
            if tensors[name].numel() == 1 or not tensors[name].is_floating_point():
                self.changed_constant = f"model.{name}"
        return changed
