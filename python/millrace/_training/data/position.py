"""Where training is in the user's data, as text for a checkpoint."""

import itertools
import zlib
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from typing import Any, TypedDict

import torch
from torch import Tensor

from ... import _torch
from ..._errors import warn
from ..._wording import counted
from ..serialization import Packer, decode, encode, equal, pack, unpack
from .columns import NumberLists
from .data_sources import DataGenerators, Samplers, announce_epoch, resumable_stream

Read = Callable[[int, int], Iterator[object]]
Digest = int | Callable[[], int]  # deferred for a batch on a GPU, because reading it makes the host wait

_MAX_PREFETCH = 1024  # batches that the trainer may have read beyond the last trained one
_DIGEST_ELEMENTS = 64
_END = object()


class _Start(TypedDict):
    generators: object  # packed
    samplers: list[dict[str, object]]
    has_workers: bool


class Position:
    """Records the state of the data at an epoch's start and after each batch, and returns to it.

    ``read(epoch, first)`` starts an epoch's batches. Only with ``seeks`` may ``first`` be above 0.
    """

    def __init__(self, data: object, collate: object, read: Read, seeks: bool) -> None:
        self._data: Any = data
        self._read, self._seeks = read, seeks
        self._generators = DataGenerators(data, collate)
        self._samplers = Samplers(data)
        self._stream = resumable_stream(data)
        self._epoch: int | None = None
        self._start: _Start = {"generators": {}, "samplers": [], "has_workers": True}
        self._after_first: dict[str, Any] | None = None  # the generators, after one batch
        self._offset = 0  # steps of this epoch that were made on other data
        self._count = 0  # the steps of this epoch, up to the last batch read
        self._digest: Digest | None = None
        self._recent: deque[tuple[int, dict[str, Any]]] = deque(maxlen=_MAX_PREFETCH)
        self._restored: dict[str, Any] | None = None
        self.on_note: Callable[[str], None] = lambda text: None

    @property
    def is_restoring(self) -> bool:
        return self._restored is not None

    def batches(self, epoch: int, steps: int, seek: Read | None = None) -> Iterator[object]:
        """Returns the batches of an epoch that follow its first ``steps``. ``seek`` replaces ``read``."""
        seek = seek or (self._read if self._seeks else None)
        saved, self._restored = self._restored or {}, None
        if "start" in saved:
            self._return_to(saved["start"])
        self._epoch, self._start, self._after_first = epoch, self._snapshot(), None
        self._offset = saved.get("offset", 0)
        self._count = steps
        self._recent.clear()
        announce_epoch(self._data, epoch)
        used, generators = steps - self._offset, unpack(saved.get("generators", {}))
        if seek is not None:
            batches = seek(epoch, used)
        elif used and self._stream is not None and saved.get("stream") is not None:
            self._stream.load_state_dict(unpack(saved["stream"]))
            batches = self._read(epoch, 0)
            if not saved.get("keeps_drawing"):  # it may draw its order again, as at the epoch's start
                generators = {}
        else:
            batches = self._read_restored(epoch) if "start" in saved else self._read(epoch, 0)
            self._skip(batches, used, saved.get("digest"))
        if used:
            self._generators.set(generators)
        kept = {"stream": saved.get("stream"), "digest": saved.get("digest")}
        self._recent.append((steps, kept | {"generators": self._generators.get()}))
        return self._follow(batches, seek is not None)

    def rewind(self, keep_workers: bool = False) -> None:
        """Undoes the reading of the current epoch."""
        self._return_to({**self._start, "has_workers": keep_workers or self._start["has_workers"]})

    def state(self, epoch: int, steps: int) -> str:
        if self._restored is not None:
            return encode(self._restored)
        start = self._start if epoch == self._epoch else self._snapshot()
        state = {"start": start | {"samplers": self._samplers.without_settings(start["samplers"])}}
        if epoch != self._epoch:
            return encode(state)
        mark = dict(self._recent).get(steps) or (self._mark() if steps == self._count else {})
        if callable(digest := mark.get("digest")):
            mark["digest"] = digest()
        generators = pack(mark.get("generators", {}))
        draws = self._after_first is not None and not equal(pack(self._after_first), generators)
        return encode(
            state | mark | {"generators": generators, "keeps_drawing": draws, "offset": self._offset}
        )

    def restore(self, text: str) -> None:
        state = decode(text, "position in the data") if text else None
        self._restored = self._upgraded(state) if state and "torch" in state else state

    def return_to_restored_start(self) -> None:
        """Applies a restored state from between two epochs at once."""
        if self._restored is not None and "start" in self._restored:
            self._return_to(self._restored["start"])
            self._restored = None

    def start_after(self, steps: int) -> None:
        """Notes that the epoch has had this many steps on other data, so that no batch is skipped."""
        self._restored = {"offset": steps}

    def _upgraded(self, state: Mapping[str, Any]) -> dict[str, object]:
        """Reads an earlier release's state: PyTorch's generator, then the loader's and its samplers'."""
        parts = [self._data, getattr(self._data, "sampler", None)]
        parts.append(getattr(getattr(self._data, "batch_sampler", None), "sampler", None))
        own = [torch.default_generator, *(getattr(part, "generator", None) for part in parts)]
        paths = [self._generators.path_of(each) for each in own if isinstance(each, torch.Generator)]
        generators = dict(zip(paths, state["torch"], strict=False)) | {"python": state["python"]}
        return {
            "start": {"generators": generators, "samplers": [], "has_workers": True},
            "stream": decode(state["stream"], "position in the data") if state.get("stream") else None,
        }

    def _snapshot(self) -> _Start:
        return {
            "generators": pack(self._generators.get()),
            "samplers": self._samplers.get(),
            "has_workers": getattr(self._data, _torch.LOADER_ITERATOR, None) is not None,
        }

    def _return_to(self, start: _Start) -> None:
        # A loader draws a seed when it starts persistent workers, and none in later epochs.
        if getattr(self._data, "persistent_workers", False):
            if not start["has_workers"]:
                setattr(self._data, _torch.LOADER_ITERATOR, None)
            elif getattr(self._data, _torch.LOADER_ITERATOR) is None:
                iter(self._data)
        self._samplers.set(start["samplers"])
        self._generators.set(unpack(start["generators"]))

    def _read_restored(self, epoch: int) -> Iterator[object]:
        """Reads again if no batch comes: a stream restored at an epoch's end may first finish that one."""
        batches = self._read(epoch, 0)
        first = next(batches, _END)
        yield from self._read(epoch, 0) if first is _END else itertools.chain([first], batches)

    def _skip(self, batches: Iterator[object], count: int, digest: int | None) -> None:
        if count == 0:
            return
        self.on_note(
            f"the data has no usable state_dict, so resuming reads and skips {counted(count, 'batch')}"
        )
        last = next(itertools.islice(batches, count - 1, None), None)
        if digest is not None and batch_digest(last) != digest:
            warn(
                f"batch {count} of this epoch is not the one that was trained on, so the resumed run may "
                "repeat or miss samples; seed the data's order and augmentation, or give it a state_dict"
            )

    def _follow(self, batches: Iterator[object], seeks: bool) -> Iterator[object]:
        for read in itertools.count():
            if read > 0:
                self._recent.append((self._count, self._mark()))
            if read == 1:
                self._after_first = self._recent[-1][1]["generators"]
            if (batch := next(batches, _END)) is _END:
                return
            self._count, self._digest = self._count + 1, None if seeks else _start_digest(batch)
            yield batch

    def _mark(self) -> dict[str, object]:
        packer = Packer()
        stream = packer.pack(self._stream.state_dict()) if self._stream is not None else None
        return {
            "generators": self._generators.get(),
            "stream": None if packer.omitted else stream,
            "digest": self._digest,
        }


def only_count(state: str) -> str:
    """Reduces a state to its count of batches, which is all that another shard can use."""
    return state and encode({"offset": decode(state, "position in the data").get("offset", 0)})


def batch_digest(part: object) -> int:
    """Returns a checksum of some of a batch's numbers."""
    return _finished(_start_digest(part))


def _start_digest(part: object) -> Digest:
    values: object = None
    if isinstance(part, Mapping | list | tuple):
        is_unordered = isinstance(part, Mapping)
        items = list(map(_start_digest, part.values() if isinstance(part, Mapping) else part))

        def combined() -> int:
            digests = list(map(_finished, items))
            return _checksum(sorted(digests) if is_unordered else digests)

        return combined if any(map(callable, items)) else combined()
    if isinstance(part, NumberLists):
        values = part.rows[0]
    elif isinstance(part, Tensor) and part.layout == torch.strided and not part.is_nested:
        sample = part.flatten()[:: part.numel() // _DIGEST_ELEMENTS + 1]
        if not (sample.is_cpu or sample.is_meta):
            kept = sample.detach().clone()
            return lambda: _checksum(kept.tolist())
        values = sample.tolist()
    return _checksum(values)


def _finished(digest: Digest) -> int:
    return digest() if callable(digest) else digest


def _checksum(values: object) -> int:
    return zlib.crc32(repr(values).encode())
