"""Hands the state of a converted model back and forth between the user's code and the workers."""

import contextlib
import os
import threading
from collections.abc import Iterator, Mapping

import torch
from torch import Tensor

from ... import _native
from ..._convert import Conversion
from ..._convert.module.state import named_tensors, patched
from ..._errors import Error
from ..._quantized import QuantizedTensor
from ..._wording import byte_count
from ..engine import Engine
from .initial_weights import has_memory, move_to_file
from .live_optimizer import LiveOptimizer
from .live_weights import LiveWeights
from .masters import Masters, convert_state, with_masters
from .slot import WatchedTensor, with_views
from .updates import Updates
from .writes import Writes

_SMALL = 1 << 12  # elements of a frozen tensor that is cheap to read at every step
_EDITS, _VIEWS = 1.0, 2.0  # what a launcher's process reports before a call; the larger implies the other


class ModelLink:
    """At any time the state is with the user, who may read and change it, or with the workers.

    The user's tensors get their values on first use. Only what cannot wait is gathered beforehand.
    """

    def __init__(
        self, model: torch.nn.Module, engine: Engine, updates: Updates, is_eager: bool, may_share: bool
    ) -> None:
        self._model, self._engine, self._updates = model, engine, updates
        self._is_eager, self._may_share = is_eager, may_share
        self._weights = LiveWeights({}, {})
        self._optimizer = LiveOptimizer(updates.optimizer, self._use_optimizer)
        self._slots: dict[int, WatchedTensor] = {}  # by the tensor's id; they outlast a conversion
        self._with_views: set[int] = set()  # the ids of tensors that had views before the conversion
        self._is_attached = self._in_files = False
        self._trained: dict[str, Tensor] = {}
        self._had_masters: dict[str, Tensor] = {}  # the weights that had one in any conversion
        self._carried: dict[str, Tensor] = {}  # masters, from `gather` to the next conversion's workers
        self._sources: dict[str, Tensor] = {}
        self._frozen = Writes({})
        self._frozen_slots: dict[str, WatchedTensor] = {}
        self._small: set[str] = set()  # of the frozen tensors
        self._is_saved = False  # from a checkpoint until the next step
        self._edited = False  # since that checkpoint
        self.has_moved_frozen = False  # a frozen tensor has moved, so older conversions are stale
        self._set_aside: list[tuple[Tensor, Tensor]] = []
        self._addresses: list[int] = []  # of the frozen tensors, at the last push
        self._modified: set[str] = set()  # trained or written during this run
        self._with_user = True
        self._has_views_anywhere = False  # in any process of a launcher
        self._refusal = ""  # why the workers cannot supply values now
        self._pid, self._lock = os.getpid(), threading.RLock()
        self.advanced = False  # the workers have changed the state since the user had it
        self.changed_constant: str | None = None  # a frozen tensor whose old value a graph may hold

    @property
    def has_trained_meta_tensors(self) -> bool:
        """Whether some of the training cannot be written back to the model."""
        return any(each.is_meta for each in self._updates.optimizer.named_parameters().values())

    @property
    def _is_collective(self) -> bool:
        """Whether a call of the workers needs the same call in the other processes' scripts."""
        return self._engine.launched and not self._engine.in_call

    def prepare(self) -> None:
        """Before a conversion: notes the tensors of which the user has views, as in a state dict."""
        tensors = (*self._model.parameters(), *self._model.buffers())
        self._with_views = with_views(list(filter(has_memory, tensors)))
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
        slots = {name: self._slot_of(name, tensors[name]) for name in kinds}
        self._slots = {id(slot.tensor): slot for slot in slots.values()}
        self._frozen_slots = {name: slots.pop(name) for name, kind in kinds.items() if kind == "constant"}
        self._frozen = Writes({name: tensors[name] for name in self._frozen_slots})
        self._small = {n for n, t in self._frozen.tensors.items() if t.is_cpu and t.numel() <= _SMALL}
        self._modified.update(slots)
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
        self._weights, self._is_attached = LiveWeights(slots, self._trained), True
        self._in_files = training.weights.in_files
        self.advanced |= not self._with_user  # which links the optimizer and the masters again
        if self._with_user:
            self._hand_over()

    def _slot_of(self, name: str, tensor: Tensor) -> WatchedTensor:
        slot = self._slots.get(id(tensor)) or WatchedTensor(
            name, tensor, self._use, id(tensor) in self._with_views
        )
        slot.name = name
        return slot

    def modified_frozen(self) -> dict[str, Tensor]:
        """Returns the frozen tensors that this run has changed. The workers' checkpoints omit them."""
        return {name: tensor for name, tensor in self._frozen.tensors.items() if name in self._modified}

    def restore_frozen(self, values: Mapping[str, Tensor]) -> None:
        for name, tensor in self._frozen.tensors.items():
            if name in values and values[name].shape == tensor.shape:
                tensor.detach().copy_(values[name])
                self._modified.add(name)

    def watch_edits(self, is_saved: bool) -> None:
        self._is_saved, self._edited = is_saved, False

    def has_unsaved_weights(self) -> bool:
        """Whether the workers have got edits since the checkpoint of this step."""
        return self._is_saved and self._edited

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
    def user(self, refusal: str = "") -> Iterator[None]:
        """With a ``refusal``, the use of a trained tensor raises that."""
        if self._with_user:
            yield
            return
        with patched(self, "_refusal", refusal):
            try:
                self._pull()
                yield
            finally:
                self._push()

    @contextlib.contextmanager
    def guarded(self) -> Iterator[None]:
        """For the user's code that runs while the workers may be computing: using a trained tensor raises."""
        slots = [] if self._with_user else [s for s in self._weights.slots.values() if not s.is_watched]
        try:
            for slot in slots:
                slot.watch()
            yield
        finally:
            for slot in slots:
                slot.take_back()

    @contextlib.contextmanager
    def optimizer(self) -> Iterator[None]:
        """Like ``user``, for an optimizer that steps in Python: parameters of 16 bits are their masters."""
        with self.user(), self._weights.masters.in_place(self._updates.optimizer.optimizers):
            yield

    def gather(self, optimizer: bool = True, closing: bool = False) -> None:
        """Makes the weights current, and perhaps the optimizer, which on ``closing`` needs no copy."""
        if not self._is_attached:
            return
        with self.workers():
            self._expire()
            if closing:
                _native.return_freed_memory()
            self._read(True, optimizer and not self._in_files, closing)
            self._carried = self._weights.masters.values

    def lack_of_memory(self, optimizer: bool) -> str:
        """Says why ``gather`` does not fit, if it does not in some process. Call it inside ``workers``."""
        self._expire()
        lack = self._missing_bytes(True, optimizer and not self._in_files)
        if self._is_collective:
            lack = self._engine.call(_native.Trainer.all_reduce_max, lack)
        return _describe_lack(lack)

    def step_in_python(self) -> None:
        """Gives the optimizer its state for good. Call it inside ``workers``."""
        self.advanced = True
        self.gather()
        self._optimizer.release()
        self._updates.in_python = True

    def release(self) -> None:
        """After ``gather``: lets another trainer take the model and the optimizer."""
        for slot in (*self._slots.values(), *self._optimizer.slots.values()):
            if slot.name not in self._optimizer.old:
                slot.release()

    def close(self) -> None:
        """Detaches the model, and lets the optimizer step on the model's own weights again."""
        self.detach()
        for slot in self._slots.values():
            slot.release()
        self._slots = {}
        for weight in self._had_masters.values():
            convert_state(self._updates.optimizer.optimizers, weight)

    def detach(self) -> None:
        self._return_frozen_memory()
        self._weights.restore_aliases()
        self._optimizer.release()
        self._weights, self._frozen, self._frozen_slots = LiveWeights({}, {}), Writes({}), {}
        self._is_attached, self._small = False, set()

    def _use(self, slot: WatchedTensor, overwrites: bool) -> None:
        """Supplies a tensor of the model, which the user's code is about to use."""
        with self._lock:
            if not slot.is_watched:  # another thread has supplied it
                return
            if slot.name in self._frozen_slots:
                slot.take_back()
                slot.lend()
            elif overwrites and self._with_user and self._is_collective and self._engine.running:
                slot.take_back()
                self._weights.overwrite(slot.name)
                slot.lend()
            else:
                self._check_read(f"model.{slot.name}", weights=True)
                try:
                    self._weights.take_back()
                    self._read(weights=True, optimizer=False)
                finally:
                    self._weights.hand_over(self._is_saved)

    def _use_optimizer(self, slot: WatchedTensor, overwrites: bool) -> None:
        with self._lock:
            if slot.is_watched:
                self._check_read("the optimizer's state", weights=False)
                self._optimizer.take_back()
                self._read(weights=False, optimizer=True)
                self._optimizer.hand_over()

    def _check_read(self, what: str, weights: bool) -> None:
        if reason := self._obstacle(weights) or _describe_lack(self._missing_bytes(weights, not weights)):
            raise Error(f"cannot use {what} here: {reason}", code="unsupported")

    def _obstacle(self, weights: bool) -> str:
        if not self._engine.running:
            return "the run has failed; create a trainer with resume"
        if not weights and self._in_files:
            return "for a model on the meta device it stays on the workers; call trainer.save_checkpoint()"
        if not self._with_user or self._engine.is_busy_elsewhere:
            return "the workers may be in a step; use it in a callback, or between calls of trainer.step"
        if os.getpid() != self._pid:
            return "this is a forked process; call trainer.gather() before starting it"
        if self._is_collective:
            return "its values need the other processes; first call trainer.gather() in every process"
        return self._refusal

    def _missing_bytes(self, weights: bool, optimizer: bool) -> float:
        """How much memory the copies of the old tensors lack."""
        parts = [self._weights] * weights + [self._optimizer] * optimizer
        names = {name: part.slots[name].tensor for part in parts for name in part.old}
        shared = self._aliases() if weights and not self._is_collective else {}
        needed = sum(tensor.nbytes for name, tensor in names.items() if name not in shared)
        return needed and float(needed - _native.free_memory_bytes())

    def _aliases(self) -> dict[str, Tensor]:
        return self._engine.native.aliases() if self._may_share and not self._in_files else {}

    def _read(self, weights: bool, optimizer: bool, closing: bool = False) -> None:
        """Makes the old tensors of these parts current."""
        names = (self._weights.old if weights else set()) | (self._optimizer.old if optimizer else set())
        aliases = self._aliases() if names and weights else {}
        shared = {name: aliases[name] for name in names & aliases.keys() if closing or "/" not in name}
        unread = sorted(names - shared.keys())
        values = (
            self._engine.call(_native.Trainer.read_state, unread) if unread or self._is_collective else {}
        )
        if weights:
            self._weights.receive(values | shared, {} if closing else shared)
        if optimizer:
            self._optimizer.receive(values | shared)

    def _expire(self) -> None:
        if self.advanced and self._is_attached:
            in_python = self._updates.in_python
            self._weights.expire(keeps_stepped=in_python and not self._engine.launched)
            if not in_python:
                self._optimizer.expire()
            if not (in_python or self._in_files) and self._engine.running:
                self._updates.optimizer.count_steps(self._engine.native.position()[0])
        self.advanced = False

    def _pull(self) -> None:
        self._return_frozen_memory()
        self._with_user, self._carried, has_advanced = True, {}, self.advanced
        try:
            self._expire()
            if has_advanced and self._is_attached and self._engine.running and not self._refusal:
                self._read_what_cannot_wait()
        finally:
            self._hand_over()

    def _read_what_cannot_wait(self) -> None:
        is_eager = self._is_eager or self._updates.in_python
        if self._is_collective:
            weights = optimizer = is_eager or self._has_views_anywhere
        else:
            weights, optimizer = is_eager or not self._weights.can_wait, not self._optimizer.can_wait
        if weights or optimizer:
            self._read(weights, optimizer and not self._in_files)

    def _hand_over(self) -> None:
        self._weights.hand_over(self._is_saved)
        self._optimizer.hand_over()
        for slot in self._frozen_slots.values():
            slot.watch()

    def _push(self) -> None:
        with self._lock:
            replaced = self._optimizer.replaced()
            self._optimizer.take_back()
            if self._optimizer.old.intersection(replaced) and not self._obstacle(weights=False):
                self._read(weights=False, optimizer=True)  # the user may have kept them
            self._with_user = False
            self._weights.take_back()
        changed = self._changed_frozen() | self._weights.edits() | self._optimizer.edits(replaced)
        self._edited |= bool(changed)
        need = _EDITS * bool(changed)
        if self._is_collective and self._engine.running:
            can_wait = self._weights.can_wait and self._optimizer.can_wait
            need = self._engine.call(_native.Trainer.all_reduce_max, need if can_wait else _VIEWS)
            self._has_views_anywhere = need == _VIEWS
        if need and self._engine.running:
            self._engine.call(_native.Trainer.load_state, changed)

    def _borrow_frozen_memory(self) -> None:
        """After ``p.data = x``, copies x into the memory that the workers read, and keeps its old values."""
        for name, tensor in self._frozen.tensors.items() if not self._in_files else ():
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
        tensors, reached = self._frozen.tensors, set(self._small)
        for name, slot in self._frozen_slots.items():
            is_used = not slot.is_watched
            slot.take_back()
            if is_used or slot.has_views():
                reached.add(name)
        self._borrow_frozen_memory()
        changed = {}
        for name in self._frozen.take(reached):
            self._modified.add(name)
            if tensors[name].shape == self._sources[name].shape:
                changed[name] = tensors[name].detach()
                if not tensors[name].is_cpu:  # each conversion has its own copy
                    self._sources[name].copy_(changed[name])
                    self.has_moved_frozen = True
            if tensors[name].numel() == 1 or not tensors[name].is_floating_point():
                self.changed_constant = f"model.{name}"
        return changed


def _describe_lack(lack: float) -> str:
    if lack <= 0:
        return ""
    return (
        f"a copy of the workers' values needs {byte_count(lack)} more memory than is free; call "
        "trainer.export_weights(folder) or trainer.save_checkpoint(), which write a few tensors at a time"
    )
