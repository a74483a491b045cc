"""Hands the state of a converted model back and forth between the user's code and the workers."""

import contextlib
from collections.abc import Iterator, Mapping

import torch
from torch import Tensor

from ... import _native
from ..._convert import Conversion
from ..._convert.module.state import named_tensors, uncompiled
from ..._convert.weights.weight_names import uses_peft
from ..._quantized import QuantizedTensor
from ..engine import Engine
from .former_memory import FormerMemory
from .initial_weights import has_other_views, is_dense, move_to_file
from .live_state import LiveState
from .masters import Masters, convert_state, with_masters
from .private_state import PrivateState
from .updates import Updates
from .writes import Writes

_SMALL = 1 << 12  # elements of a frozen tensor that is cheap to read at every step


class ModelLink:
    """At any time the state is with the user, who may read and change it, or with the workers."""

    def __init__(self, model: torch.nn.Module, engine: Engine, updates: Updates) -> None:
        self._model, self._engine, self._updates = model, engine, updates
        self._state: LiveState | PrivateState | None = None  # None for a model on the meta device
        self._weights: dict[str, Tensor] = {}
        self._trained: dict[str, Tensor] = {}
        self._had_masters: dict[str, Tensor] = {}  # the weights that had one in any conversion
        self._masters = Masters({})  # when live; otherwise only the workers have them
        self._carried: dict[str, Tensor] = {}  # masters, from `write_back` to the next conversion's workers
        self._sources: dict[str, Tensor] = {}
        self._frozen = Writes({})
        self._saved: Writes | None = None  # shared weights, from a checkpoint until the next step
        self._edited = False  # since that checkpoint
        self.has_moved_frozen = False  # a frozen tensor has moved, so older conversions are stale
        self._former = FormerMemory()
        self._set_aside: list[tuple[Tensor, Tensor]] = []
        self._addresses: list[int] = []  # of the frozen tensors, at the last push
        self._modified: set[str] = set()  # trained or written during this run
        self._with_user = True
        # Adapters are small, and peft merges them without any call that a hook would see.
        self.writes_after_calls = uses_peft(uncompiled(model))
        self._lacks_weights = False  # the model does not have the results of the last steps
        self.advanced = False  # the workers have changed the state since the user had it
        self.changed_constant: str | None = None  # a frozen tensor whose old value a graph may hold

    @property
    def is_live(self) -> bool:
        return isinstance(self._state, LiveState)

    @property
    def has_trained_meta_tensors(self) -> bool:
        """Whether some of the training cannot be written back to the model."""
        return any(each.is_meta for each in self._updates.optimizer.named_parameters().values())

    def prepare(self) -> None:
        """Before the conversion: notes the tensors of which the user has views, as in a state dict."""
        for name, tensor in (*self._model.named_parameters(), *self._model.named_buffers()):
            if is_dense(tensor) and has_other_views(tensor):
                self._former.add(name, tensor.data)
        move_to_file(each for each in self._model.parameters() if each.requires_grad)

    def attach(self, training: Conversion) -> None:
        """Links the model to a conversion whose workers start from the model's present values."""
        tensors = {
            name: tensor
            for name, tensor in named_tensors(self._model).items()
            if not tensor.is_meta and not isinstance(tensor, QuantizedTensor)
        }
        kinds = {
            each["name"]: each["kind"] for each in training.manifest["tensors"] if each["name"] in tensors
        }
        self._weights = {name: tensors[name] for name, kind in kinds.items() if kind != "constant"}
        self._frozen = Writes({name: tensors[name] for name, kind in kinds.items() if kind == "constant"})
        self._modified.update(self._weights)
        self._trained = {name: tensors[name] for name, kind in kinds.items() if kind == "parameter"}
        self._had_masters.update(with_masters(self._trained))
        if self._carried:
            masters = Masters(self._trained)
            for name, master in masters.values.items():
                if name in self._carried and self._carried[name].shape == master.shape:
                    master.copy_(self._carried[name])
            masters.follow_edits()
            self._engine.call(_native.Trainer.load_state, masters.values)
        self._sources, self.changed_constant = training.tensors, None
        if not training.weights.in_files:
            self._state = PrivateState(self._engine, self._updates.optimizer, self._model, self._weights)

    def modified_frozen(self) -> dict[str, Tensor]:
        """Returns the frozen tensors that this run has changed. The workers' checkpoints omit them."""
        return {name: tensor for name, tensor in self._frozen.tensors.items() if name in self._modified}

    def restore_frozen(self, values: Mapping[str, Tensor]) -> None:
        for name, tensor in self._frozen.tensors.items():
            if name in values and values[name].shape == tensor.shape:
                tensor.detach().copy_(values[name])
                self._modified.add(name)

    def watch_edits(self, is_saved: bool) -> None:
        shared = self._state.shared_weights if is_saved and isinstance(self._state, LiveState) else {}
        self._saved, self._edited = Writes(shared) if is_saved else None, False

    def has_unsaved_weights(self) -> bool:
        if self._with_user:
            self._masters.follow_edits()
        return self._saved is not None and (self._edited or bool(self._saved.take(self._saved.tensors)))

    def make_live(self) -> None:
        """Switches to ``LiveState``. Call it while the workers have the state."""
        if isinstance(self._state, PrivateState):
            self._state.has_conflict()  # warns
            self._state.withdraw()
            self._masters = Masters(self._trained)
            self._state = LiveState(
                self._engine, self._updates, self._weights | self._masters.values, self._former
            )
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

    @contextlib.contextmanager
    def optimizer(self) -> Iterator[None]:
        """Like ``user``, for an optimizer that steps in Python: parameters of 16 bits are their masters."""
        with self.user(), self._masters.in_place(self._updates.optimizer.optimizers):
            yield

    def write_back(self, closing: bool = False, keep_changes: bool = False) -> bool:
        """Makes model and optimizer current. With ``keep_changes``, fails if the user has changed them."""
        with self.workers():
            if isinstance(self._state, PrivateState):
                if keep_changes and self._state.has_conflict():
                    return False
                self._state.write_back(closing)
                self.advanced = False
            elif self._state is not None:
                self._state.pull(advanced=True)
                self._masters.round_into_model()
                self._state.push()
            else:
                self._copy_weights()
            if self._state is not None and (names := list(with_masters(self._trained))):
                self._carried = self._engine.call(_native.Trainer.read_state, names)
        return True

    def hand_over(self) -> bool:
        """Writes back for another trainer, unless the user has changed the stale model. Returns if it did."""
        has_written = self.write_back(keep_changes=True)
        if isinstance(self._state, PrivateState):
            self._state.withdraw()
        return has_written

    def close(self) -> None:
        """Detaches the model, and lets the optimizer step on the model's own weights again."""
        self.detach()
        self._former = FormerMemory()
        for weight in self._had_masters.values():
            convert_state(self._updates.optimizer.optimizers, weight)

    def detach(self) -> None:
        self._return_frozen_memory()
        if isinstance(self._state, PrivateState):
            self._state.withdraw()
        elif self._state is not None:
            self._state.pull(advanced=False)
            self._state.end()
        self._state, self._frozen, self._masters = None, Writes({}), Masters({})
        self._weights = {}

    def _pull(self) -> None:
        self._return_frozen_memory()
        self._with_user = True
        if self._state is not None:
            self._state.pull(self.advanced and self._engine.running)
        self._lacks_weights |= self.advanced
        is_idle = self._engine.running and not self._engine.in_call
        if self.writes_after_calls and self._lacks_weights and is_idle and not self.is_live:
            self._copy_weights()
        self._masters.round_into_model()
        self.advanced, self._carried = False, {}

    def _copy_weights(self) -> None:
        """Gives the model the workers' values of its trained tensors, except those on the meta device."""
        values = self._engine.call(_native.Trainer.read_state, list(self._weights)) if self._weights else {}
        for name, value in values.items():
            if value.shape == self._weights[name].shape:
                self._weights[name].detach().copy_(value)
        self._lacks_weights = False
        if isinstance(self._state, PrivateState):
            self._state.accept_weights()

    def _push(self) -> None:
        self._with_user = False
        self._borrow_frozen_memory()
        self._masters.follow_edits()
        changed = self._changed_frozen() | ({} if self._state is None else self._state.push())
        if self._saved is not None and self._engine.in_call:  # after a load, fit saves this step again
            changed |= {
                name: self._saved.tensors[name].clone() for name in self._saved.take(self._saved.tensors)
            }
        self._edited |= bool(changed)
        if self._engine.running and (changed or (self._engine.launched and not self._engine.in_call)):
            self._engine.call(_native.Trainer.load_state, changed)

    def _borrow_frozen_memory(self) -> None:
        """After ``p.data = x``, copies x into the memory that the workers read, and keeps its old values."""
        for name, tensor in self._frozen.tensors.items() if self._state is not None else ():
            source = self._sources[name]
            if tensor.is_cpu and source.data_ptr() != tensor.data_ptr() and source.shape == tensor.shape:
                self._set_aside.append((source, source.clone()))
                source.copy_(tensor.detach())
        before, self._addresses = self._addresses, [each.data_ptr() for each in self._frozen.tensors.values()]
        self.has_moved_frozen |= bool(before) and before != self._addresses

    def _return_frozen_memory(self) -> None:
        while self._set_aside:
            source, values = self._set_aside.pop()
            source.copy_(values)

    def _changed_frozen(self) -> dict[str, Tensor]:
        """Returns the frozen tensors that the user has written. Local workers read the CPU's in place."""
        tensors = self._frozen.tensors
        reads_all = self.is_live and self._engine.processes > 1
        changed = {}
        for name in self._frozen.take(
            {name for name, t in tensors.items() if reads_all or (t.is_cpu and t.numel() <= _SMALL)}
        ):
            self._modified.add(name)
            if tensors[name].shape == self._sources[name].shape:
                changed[name] = tensors[name].detach()
                if not tensors[name].is_cpu:  # each conversion has its own copy
                    self._sources[name].copy_(changed[name])
                    self.has_moved_frozen = True
            if tensors[name].numel() == 1 or not tensors[name].is_floating_point():
                self.changed_constant = f"model.{name}"
        return changed
