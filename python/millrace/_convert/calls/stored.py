"""Stores checked traces on disk, so that a later run of a script need not trace its model.

An entry lists the attributes that the trace read. Reading them again gives this process's guards without
running the model. The trace holds if their values have the stored fingerprint. Whatever cannot be described
or stored makes each run trace the model, as the first does.
"""

import contextlib
import io
import pickle
import types
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import torch
from torch import Tensor
from torch.nn import Module

from ... import _native, _torch
from .. import cache
from ..capture.fingerprint import Fingerprint, NoFingerprint
from ..capture.watcher import Read, Watcher
from ..ir.trace import Trace
from ..module import state, threads
from ..module.elsewhere import example_of
from ..module.guards import Guards
from .arguments import BatchDim
from .tracing import Attribute, Structure

_MAX_READ_LISTS = 4  # for one kind of call: other settings of a model may read other attributes
_MAX_TENSOR_BYTES = 1 << 20

_NumberedReads = list[tuple[int, str, bool]]  # each owner is an index of `Watcher.watched`


@dataclass
class StoredTrace:
    """A trace, with what the search for it has decided."""

    trace: Trace
    batch_dims: Sequence[BatchDim | None]
    carried: list[Attribute]
    unread: set[int]
    why_undivided: str
    decided: dict[str, Tensor] = field(default_factory=dict)  # the values of the tensors that Python has read


@dataclass
class _Dependencies:
    """The ``guards`` that some reads give, the ``objects`` that they reach, and a digest of the values."""

    reads: _NumberedReads
    guards: Guards
    objects: list[object]
    digest: str


def _dependencies(model: Module, reads: Sequence[Read] | _NumberedReads) -> _Dependencies:
    """Repeats the reads of a trace in this process, or those that another one has stored."""
    guards, numbered = Guards(versions=False), _NumberedReads()
    with threads.one_at_a_time(), Watcher(guards, {"model": model}) as watcher, watcher.paused():
        for read in reads:
            number = watcher.number_of(read.owner) if isinstance(read, Read) else read[0]
            if number is None or number >= len(watcher.watched):  # as if the pass itself has made the object
                raise NoFingerprint
            watcher.repeat(Read(watcher.watched[number], read[1], read[2]))
            numbered.append((number, read[1], read[2]))
    fingerprint = Fingerprint(watcher.intercepts)
    for part in (*watcher.watched, *guards.values()):
        fingerprint.add(part)
    return _Dependencies(numbered, guards, watcher.watched, fingerprint.digest())


class _TracePickler(pickle.Pickler):
    """Refers to the objects that the model holds by their numbers."""

    def __init__(self, file: io.BytesIO, objects: list[object]) -> None:
        super().__init__(file)
        self._places: dict[int, tuple[str, object]] = {}
        for number, thing in enumerate(objects):
            self._places[id(thing)] = ("object", number)
            if not isinstance(thing, type) and hasattr(thing, "__dict__"):
                self._places.setdefault(id(vars(thing)), ("attributes", number))

    def persistent_id(self, part: object) -> tuple[str, object] | None:
        return self._places.get(id(part))

    def reducer_override(self, part: Any) -> Any:
        if isinstance(part, _torch.OpOverload):
            return _operator, tuple(str(part).split("."))
        if isinstance(part, Tensor) and (type(part) is not Tensor or part.nbytes > _MAX_TENSOR_BYTES):
            raise NoFingerprint
        return NotImplemented


def _operator(namespace: str, name: str, overload: str) -> object:
    return getattr(getattr(getattr(torch.ops, namespace), name), overload)


class _TraceUnpickler(pickle.Unpickler):
    objects: list[object]

    def persistent_load(self, place: tuple[str, int]) -> object:
        thing = self.objects[place[1]]
        return thing if place[0] == "object" else vars(thing)


class StoredTraces:
    """The entries for one kind of call. ``call`` holds all that decides its trace, apart from the model."""

    def __init__(self, model: Module, call: object) -> None:
        self._model, self._name = model, ""
        with contextlib.suppress(Exception):
            fingerprint = Fingerprint()
            fingerprint.add([type(model).__qualname__, call])
            fingerprint.add_process()
            fingerprint.add([state.global_settings(), _torch.function_modes(), _native.pass_switches()[0]])
            fingerprint.add_libraries(model)
            self._name = cache.digest([cache.converter_digest(), fingerprint.digest()])

    def _read_lists(self) -> list[_NumberedReads]:
        return (self._name and cache.load(self._name)) or []

    def load(self) -> StoredTrace | None:
        """Returns the trace that holds for the model as it is now, with its guards."""
        for reads in self._read_lists():
            with contextlib.suppress(Exception):
                found = _dependencies(self._model, reads)
                if (content := cache.load_bytes(cache.digest([self._name, found.digest]))) is None:
                    continue
                unpickler = _TraceUnpickler(io.BytesIO(content))
                unpickler.objects = found.objects
                stored: StoredTrace = unpickler.load()
                if _has_values(stored.trace.tensors, stored.decided):
                    stored.trace.watched = found.guards
                    for path, name in stored.carried:
                        found.guards.discard(vars(self._model.get_submodule(path)), name)
                    return stored
        return None

    def store(self, stored: StoredTrace) -> None:
        """Stores a trace that has passed its check, if a later run could tell whether it still holds."""
        trace = stored.trace
        structure: Structure = trace.structure
        if not self._name or structure.reads is None or any(node.is_extension for node in trace.nodes):
            return
        with contextlib.suppress(Exception):
            found = _dependencies(self._model, structure.reads)
            known = set(map(id, found.objects))
            for leaf in (leaf for leaf in structure.leaves if leaf.kind == "object"):
                if id(leaf.key) not in known and not isinstance(leaf.key, type | types.FunctionType):
                    return
            decided = {name: example_of(trace.tensors[name]).detach().clone() for name in structure.decided}
            trace = replace(trace, watched=Guards(), structure=replace(structure, reads=None))
            _TracePickler(file := io.BytesIO(), found.objects).dump(
                replace(stored, trace=trace, decided=decided)
            )
            cache.store_bytes(cache.digest([self._name, found.digest]), file.getvalue())
            others = [reads for reads in self._read_lists() if list(map(tuple, reads)) != found.reads]
            cache.store(self._name, [found.reads, *others][:_MAX_READ_LISTS])


def _has_values(tensors: Mapping[str, Tensor], values: Mapping[str, Tensor]) -> bool:
    return all(torch.equal(example_of(tensors[name]), value) for name, value in values.items())
