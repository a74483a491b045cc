"""The weights with which pending calls have run, so that those can be repeated after a lost worker."""

from collections.abc import Collection, Mapping

import torch
from torch import Tensor

from ... import _native, _torch
from ..._errors import Error
from ..._remote.copies import stamps_of
from ..._remote.handle import Handle, View
from ..._remote.tensor import Preserved


def _marks_of(tensors: Mapping[str, Tensor]) -> dict[str, object]:
    """Returns a value for each tensor that stays equal while it is not written."""
    stamps = stamps_of(list(tensors.values()), [0] * len(tensors))
    return {
        name: each.held.writes
        if isinstance(each, Handle)
        else (stamp, each.is_inference() or _torch.version(each))
        for (name, each), stamp in zip(tensors.items(), stamps, strict=True)
    }


class KeptWeights:
    """Copies a weight only when the script writes it, as in merging adapters.

    It cannot keep those that are ``streamed``, on a GPU of the script, or trained on a worker.
    """

    def __init__(self, tensors: Mapping[str, Tensor], streamed: Collection[str]) -> None:
        self._tensors = dict(tensors)
        handles = {name: each for name, each in tensors.items() if isinstance(each, Handle)}
        plain = {name: each for name, each in tensors.items() if name not in handles}
        # These tensors become handles if the weights move to a worker, but their storages stay.
        self._memory = {name: (each.untyped_storage(), View.of(each)) for name, each in plain.items()}
        stamps = zip(plain.items(), _native.write_stamps(list(plain.values())), strict=True)
        watched = {
            name: each for (name, each), stamp in stamps if stamp and each.is_cpu and name not in streamed
        }
        self._snapshot = _native.Snapshot(watched, set())
        self._preserved = Preserved({name: each for name, each in handles.items() if each.held.is_frozen})
        others = tensors.keys() - watched.keys() - self._preserved.tensors.keys()
        self._marks = _marks_of({name: tensors[name] for name in others})

    def tensors(self) -> dict[str, Tensor]:
        """Returns tensors with the values of that time, or raises."""
        found = self._tensors | self._preserved.tensors
        for name, mark in _marks_of({name: found[name] for name in self._marks}).items():
            if type(mark) is type(self._marks[name]) and mark != self._marks[name]:
                raise Error(
                    f"the step's gradients must be computed again, but '{name}' has changed since its call",
                    code="peer-lost",
                )
        for name, (storage, view) in self._memory.items():
            if isinstance(moved := found[name], Handle) and (moved.held.writes or not moved.held.device.link):
                found[name] = view.on(torch.empty(0, dtype=torch.uint8, device=storage.device).set_(storage))
        return found | self._snapshot.copies()
