"""Saves and restores the callbacks that have ``state_dict`` and ``load_state_dict``."""

from collections.abc import Mapping, Sequence
from typing import TypedDict

from torch import Tensor

from ... import _native
from ..._errors import warn
from ..serialization import Packer, has_state, pack, unpack

# Small states go into the checkpoint's text, which unlike its tensors is rewritten after later callbacks.
_MAX_BYTES_IN_TEXT = 1 << 16
SavedCallback = TypedDict("SavedCallback", {"class": str, "state": object, "digests": dict[str, str]})


def save_callbacks(callbacks: Sequence[object], tensors: dict[str, Tensor]) -> list[SavedCallback]:
    """Returns the callbacks' states. The tensors of large ones are added to ``tensors`` instead."""
    entries: list[SavedCallback] = []
    for index, callback in enumerate(filter(has_state, callbacks)):
        own: dict[str, Tensor] = {}
        name, packer = type(callback).__name__, Packer(own)
        state = packer.pack(callback)
        if packer.omitted:
            warn(f"the checkpoint omits {name}'s state of type {', '.join(sorted(packer.omitted))}")
        if sum(tensor.nbytes for tensor in own.values()) <= _MAX_BYTES_IN_TEXT:
            state, own = pack(callback), {}
        tensors.update({f"callback{index}.{key}": tensor for key, tensor in own.items()})
        entries.append({"class": name, "state": state, "digests": _digests(own)})
    return entries


def load_callbacks(
    callbacks: Sequence[object], entries: Sequence[SavedCallback], tensors: Mapping[str, Tensor]
) -> None:
    """Restores each saved state into the next callback of the same class."""
    unmatched = list(filter(has_state, callbacks))
    for index, entry in enumerate(entries):
        names = [type(each).__name__ for each in unmatched]
        if entry["class"] not in names:
            continue
        callback, prefix = unmatched.pop(names.index(entry["class"])), f"callback{index}."
        own = {key: tensors[prefix + key] for key in entry["digests"] if prefix + key in tensors}
        if _digests(own) == entry["digests"]:
            unpack(entry["state"], callback, own)
        else:
            warn(
                f"{entry['class']} is not restored, because its tensors changed after the checkpoint of "
                "that step; call save_checkpoint() after changing them"
            )


def _digests(tensors: Mapping[str, Tensor]) -> dict[str, str]:
    return {key: hex(_native.hash_contents(tensor.cpu())) for key, tensor in tensors.items()}
