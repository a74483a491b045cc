"""Where training is in the user's data, as text for a checkpoint."""

import base64
import io
import pickle
import random
from collections import deque
from collections.abc import Iterable, Iterator
from typing import Any

import torch
from torch.utils.data import DataLoader

from ._errors import Error

_MAX_PREFETCH = 1024  # batches that the trainer may have read beyond the last trained one


class Position:
    """Records the random state at an epoch's start, which decides a sampler's order, and the
    ``state_dict`` of a stream that has one after every batch.
    """

    def __init__(self, data: Any) -> None:
        parts = [data, getattr(data, "sampler", None)]
        parts.append(getattr(getattr(data, "batch_sampler", None), "sampler", None))
        generators = [getattr(part, "generator", None) for part in parts]
        self._generators = [torch.default_generator]
        self._generators += [each for each in generators if isinstance(each, torch.Generator)]
        candidates = [data]
        if isinstance(data, DataLoader) and data.num_workers == 0:  # workers read copies of the data set
            candidates.append(data.dataset)
        self._stream = next((each for each in candidates if _has_state(each)), None)
        self._epoch: int | None = None
        self._start: dict[str, Any] = {}
        self._recent: deque[tuple[int, str]] = deque(maxlen=_MAX_PREFETCH)
        self._restored: dict[str, Any] | None = None

    @property
    def is_restoring(self) -> bool:
        return self._restored is not None

    def begin(self, epoch: int) -> bool:
        """Call it before the epoch's iterator is made. Returns whether the stream is now past the
        batches that a restored checkpoint has trained on.
        """
        restored, self._restored = self._restored, None
        if restored is not None:
            random.setstate(restored["python"])
            for generator, state in zip(self._generators, restored["torch"], strict=False):
                generator.set_state(state)
        self._epoch, self._start = epoch, self._random_state()
        self._recent.clear()
        if restored is None or self._stream is None or not restored.get("stream"):
            return False
        self._stream.load_state_dict(_decode(restored["stream"]))
        return True

    def follow(self, batches: Iterable[Any], first: int) -> Iterator[Any]:
        """Yields the batches, the first of which has that number in its epoch."""
        for count, batch in enumerate(batches, first + 1):
            if self._stream is not None:
                self._recent.append((count, _encode(self._stream.state_dict())))
            yield batch

    def state(self, epoch: int, batches: int) -> str:
        if self._restored is not None:
            return _encode(self._restored)
        if epoch != self._epoch:
            return _encode(self._random_state())
        stream = dict(self._recent).get(batches, "")
        return _encode(self._start | {"stream": stream if _is_readable(stream) else ""})

    def restore(self, state: str) -> None:
        if state and not _is_readable(state):
            raise Error("the checkpoint's position in the data is damaged", code="bad-file")
        self._restored = _decode(state) if state else None

    def _random_state(self) -> dict[str, Any]:
        return {"python": random.getstate(), "torch": [each.get_state() for each in self._generators]}


def _has_state(data: Any) -> bool:
    if isinstance(data, torch.nn.Module):
        return False
    is_stream = isinstance(data, DataLoader | torch.utils.data.IterableDataset) or not hasattr(
        data, "__getitem__"
    )
    return is_stream and hasattr(data, "state_dict") and hasattr(data, "load_state_dict")


def _encode(state: Any) -> str:
    buffer = io.BytesIO()
    try:
        torch.save(state, buffer)
    except (pickle.PicklingError, TypeError, AttributeError):
        return ""
    return base64.b64encode(buffer.getvalue()).decode()


def _decode(text: str) -> Any:
    """Reads tensors and plain values only, so a checkpoint cannot run code."""
    return torch.load(io.BytesIO(base64.b64decode(text)), weights_only=True)


def _is_readable(text: str) -> bool:
    try:
        _decode(text)
    except (pickle.UnpicklingError, RuntimeError, EOFError, ValueError):
        return False
    return True
