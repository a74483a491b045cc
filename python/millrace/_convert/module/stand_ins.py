"""Stand-ins: CPU tensors without memory, whose values are loaded for one operator at a time.

A stand-in takes the place of a weight that is in a file or on a GPU, or of a weight's copy in another dtype.
Autograd saves it like any tensor, so a forward and backward pass hold only the operands of one operator.
Outside ``loading``, a stand-in reads as zeros; ``load`` gives its values.

So the user's code must never keep one. It runs under ``lending``, which fills every cast and view that it has
kept. The stand-ins in the module itself end with ``retire``.
"""

import contextlib
import ctypes
import gc
import mmap
import sys
import weakref
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from typing import Any

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode

from ... import _native, _torch
from ..._quantized import QuantizedTensor
from ..rejection import clear_frames
from . import sketches

_LEAST_ELEMENTS = 1 << 14  # a smaller tensor is simply copied
_BLOCK_ELEMENTS = 1 << 20
_SMALL_MODEL_BYTES = 1 << 28  # releasing its pages is not worth watching every operator
# The methods of a tensor that reach its memory without an operator.
_RAW_READERS = {
    *("__array__", "__deepcopy__", "__dlpack__", "__format__", "__reduce_ex__", "__repr__"),
    *("apply_", "const_data_ptr", "data_ptr", "map2_", "map_", "numpy", "share_memory_"),
    *("storage", "tolist", "untyped_storage"),
}

aten = torch.ops.aten
_trim_heap = getattr(ctypes.CDLL(None), "malloc_trim", lambda pad: 0)


@dataclass(frozen=True)
class _Source:
    """The elements in the order of the stand-in's storage, and the dtypes that they are cast to in turn."""

    flat: Tensor
    dtypes: tuple[torch.dtype, ...]
    is_mapped: bool = False  # from ``_native.map_weights``

    def convert(self, part: Tensor) -> Tensor:
        with _unobserved():
            part = part.cpu()
            for dtype in self.dtypes:
                part = part.to(dtype)
            return part

    def stored_view(self, like: Tensor) -> Tensor:
        """Returns the stored elements of a stand-in's view, before ``convert``."""
        with _unobserved():
            return _view_like(_native.as_operand(self.flat, self.flat) if self.is_mapped else self.flat, like)

    def load(self, like: Tensor) -> Tensor:
        with _unobserved():
            if like.dtype == self.dtypes[-1] and like.numel() < self.flat.numel():
                return self.convert(self.stored_view(like))
            first = torch.empty(0, dtype=self.dtypes[0], device="cpu")
            whole = _native.as_operand(self.flat, first) if self.is_mapped else self.flat
            return _view_like(self.convert(whole).view(like.dtype), like)


_sources: "weakref.WeakKeyDictionary[torch.UntypedStorage, _Source]" = weakref.WeakKeyDictionary()


@contextlib.contextmanager
def _unobserved() -> Iterator[None]:
    with _torch.DisableTorchFunction(), _torch.disable_current_modes(), _torch.DisableAutocast():
        yield


def _view_like(flat: Tensor, like: Tensor) -> Tensor:
    return flat.as_strided(like.shape, like.stride(), flat.storage_offset() + like.storage_offset())


def _storage(part: object) -> torch.UntypedStorage | None:
    """Returns None for anything but a plain dense tensor."""
    with _torch.DisableTorchFunction():
        if not isinstance(part, Tensor) or type(part) not in (Tensor, torch.nn.Parameter):
            return None
        return part.untyped_storage() if part.layout == torch.strided and _torch.has_storage(part) else None


def _source_of(part: object) -> _Source | None:
    storage = _storage(part) if _sources else None
    return None if storage is None else _sources.get(storage)


def _fills_its_span(tensor: Tensor) -> bool:
    """Returns whether the elements lie next to each other in memory, in any order of the dimensions."""
    span = 1
    for stride, size in sorted(zip(tensor.stride(), tensor.shape, strict=True)):
        if size > 1 and stride != span:
            return False
        span *= size
    return True


def _is_large(tensor: Tensor) -> bool:
    is_dense = (tensor.is_floating_point() or tensor.dtype == torch.uint8) and not isinstance(
        tensor, QuantizedTensor
    )
    return is_dense and tensor.numel() >= _LEAST_ELEMENTS and _fills_its_span(tensor)


def _flat(tensor: Tensor) -> Tensor:
    with _unobserved():
        return tensor.detach().as_strided([tensor.numel()], [1])


def _create(source: _Source, like: Tensor) -> Tensor:
    """Reserves addresses only. Memory from the heap might be resident already."""
    memory = mmap.mmap(-1, source.flat.numel() * source.dtypes[-1].itemsize, flags=mmap.MAP_PRIVATE)
    with _unobserved():
        flat = torch.frombuffer(memory, dtype=source.dtypes[-1])
        _sources[flat.untyped_storage()] = source
        return flat.new_empty(0).set_(flat.untyped_storage(), 0, like.shape, like.stride())


def _memory_of(part: object) -> object:
    return part.codes if isinstance(part, QuantizedTensor) else part


def is_stand_in(part: object) -> bool:
    """Also true for a view of one, and for a quantized weight whose codes are one."""
    return _source_of(_memory_of(part)) is not None


def for_mapped(stored: Tensor, dtype: torch.dtype) -> Tensor:
    """Returns a stand-in for a tensor of ``_native.map_weights``, which must not be empty."""
    return _create(_Source(_flat(stored), (dtype,), is_mapped=True), stored)


def on_host(tensor: Tensor) -> Tensor:
    """Returns a stand-in for a large weight that is on a device, and a copy of a small one.

    A quantized weight gets one for its codes.
    """
    if isinstance(tensor, QuantizedTensor) and not tensor.is_cpu:
        return tensor.with_codes(on_host(tensor.codes))
    if tensor.is_cpu or not _is_large(tensor):
        return tensor.detach().cpu()
    return _create(_Source(_flat(tensor), (tensor.dtype,)), tensor)


def _cast_source(tensor: Tensor, dtype: torch.dtype) -> _Source | None:
    """Returns the source of a copy in another dtype, or None if that copy has to be made at once."""
    if not (_is_large(tensor) and tensor.is_floating_point() and dtype.is_floating_point):
        return None
    if (source := _source_of(tensor)) is None:
        return _Source(_flat(tensor), (dtype,))
    is_whole = (tensor.dtype, tensor.numel()) == (source.dtypes[-1], source.flat.numel())
    return replace(source, dtypes=(*source.dtypes, dtype)) if is_whole else None


def cast(tensor: Tensor, dtype: torch.dtype) -> Tensor:
    """Returns a weight in another dtype, as a stand-in if it is large.

    A weight in a file is read in that dtype directly, as the workers read it.
    """
    if tensor.dtype == dtype:
        return tensor.detach()
    if (source := _source_of(tensor)) is not None and source.is_mapped:
        return _create(replace(source, dtypes=(dtype,)), tensor)
    source = _cast_source(tensor, dtype)
    return load(tensor).detach().to(dtype) if source is None else _create(source, tensor)


def load(tensor: Tensor) -> Tensor:
    """Returns the values of a stand-in, which must not be written, and any other tensor as it is."""
    if isinstance(tensor, QuantizedTensor):
        return tensor.with_codes(load(tensor.codes)) if is_stand_in(tensor) else tensor
    source = _source_of(tensor)
    return tensor if source is None else source.load(tensor)


def release_pages(tensor: Tensor) -> None:
    """Takes what a weight or a stand-in has read from a file out of resident memory."""
    with _unobserved():
        if isinstance(tensor, QuantizedTensor):
            tensor.release_pages()
        elif (source := _source_of(tensor)) is not None:
            _native.release_pages(source.flat)
        elif _storage(tensor) is not None:
            _native.release_pages(tensor)


def retire(installed: Tensor, original: Tensor) -> None:
    """Makes a stand-in that has been in a module an alias of the tensor whose place it took."""
    if isinstance(installed, QuantizedTensor) and isinstance(original, QuantizedTensor):
        retire(installed.codes, original.codes)
        return
    with _unobserved(), torch.inference_mode(False):
        _torch.swap_tensor_impl(installed, original.detach().requires_grad_(installed.requires_grad))


def loading(
    weights: Iterable[Tensor], sketched: bool = False, may_cast: bool = True
) -> contextlib.AbstractContextManager[object]:
    """Lets operators read stand-ins, and makes stand-ins of the casts of ``weights``, as under autocast.

    ``weights`` must include a stand-in if any is read. Enter this before a dispatch mode that changes the
    dtypes of operators. The user's code needs ``lending`` instead. The pages of a mapped weight stay
    resident for one operator only. If ``sketched``, products with large weights are replaced by ``sketches``.
    """
    large = [
        each
        for each in weights
        if each.is_cpu and (_is_large(each) or is_stand_in(each) or isinstance(each, QuantizedTensor))
    ]
    is_plain = not (sketched or may_cast) and all(_storage(each) and not is_stand_in(each) for each in large)
    if is_plain and sum(each.nbytes for each in large) < _SMALL_MODEL_BYTES:
        return contextlib.nullcontext()
    return _Loader(large, sketched) if large else contextlib.nullcontext()


@contextlib.contextmanager
def lending(weights: Iterable[Tensor], sketched: bool = False, may_cast: bool = True) -> Iterator[None]:
    """Like ``loading``, for code that may keep any tensor, or read its memory directly.

    At the end, the stand-ins of which a new alias is left get their values. That takes memory, so the caller
    drops its own outputs and their autograd graph first.
    """
    loader = loading(weights, sketched, may_cast)
    if not isinstance(loader, _Loader):
        yield
        return
    uses = {each: _torch.storage_use_count(each) for each in loader.storages if each in _sources}

    def kept() -> list[torch.UntypedStorage]:
        viewed = (each for each, count in uses.items() if _torch.storage_use_count(each) > count)
        return [each for each in (*loader.casts, *viewed) if each in _sources]

    handled = sys.exc_info()[1]
    try:
        with loader, _RawReads():
            yield
    except BaseException as failure:
        if kept():
            clear_frames(failure, handled)
        raise
    finally:
        for generation in (1, 2):
            if kept():
                gc.collect(generation)
        for storage in kept():
            _fill(storage)


def lending_from(model: torch.nn.Module) -> contextlib.AbstractContextManager[None]:
    """``lending`` for a module's hooks and methods. It does nothing unless the module holds stand-ins."""
    return lending(filter(is_stand_in, model.parameters()) if _sources else ())


class _RawReads(TorchFunctionMode):
    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if getattr(func, "__name__", None) in _RAW_READERS:
            for each in args:
                _fill(_storage(_memory_of(each)))
        return func(*args, **(kwargs or {}))


class _Loader(_torch.DispatchMode):
    def __init__(self, weights: list[Tensor], sketched: bool) -> None:
        super().__init__()
        self._sketched = sketched
        self.storages = {each for each in map(_storage, map(_memory_of, weights)) if each is not None}
        self.casts = weakref.WeakSet[torch.UntypedStorage]()

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        try:
            return self._call(func, args, kwargs or {})
        finally:
            for each in () if getattr(func, "is_view", False) else filter(self._is_weight, args):
                release_pages(each)

    def _is_weight(self, part: object) -> bool:
        return isinstance(part, QuantizedTensor) or is_stand_in(part) or _storage(part) in self.storages

    def _call(self, func: Any, args: Any, kwargs: dict[str, Any]) -> Any:
        if self._sketched and self._is_weight(sketches.weight_among(func, args, kwargs)):
            with _unobserved():
                return sketches.sketch(func, args, kwargs, load)
        if (source := self._cast_of_weight(func, args, kwargs)) is not None:
            result = _create(source, args[0])
            with _unobserved():
                self.casts.add(result.untyped_storage())
            return result
        if self.casts and (
            written := self.storages.intersection(map(_storage, _torch.written_arguments(func, args, kwargs)))
        ):
            for each in list(self.casts):  # they keep the values from before the write
                if each in _sources and _storage(_sources[each].flat) in written:
                    _fill(each)
        leaves = _torch.tree_leaves((args, kwargs)) if _sources else []
        sources = list(filter(None, map(_source_of, map(_memory_of, leaves))))
        if not sources:
            return func(*args, **kwargs)
        if getattr(func, "is_view", False) or _only_casts_codes(func, args, kwargs):
            result = func(*args, **kwargs)
            if all(map(is_stand_in, _torch.tree_leaves(result))):  # `to` and `reshape` may copy instead
                return result
        try:
            return _call_loaded(func, args, kwargs)
        finally:
            if any(each.is_mapped for each in sources):
                release_files()

    def _cast_of_weight(self, func: Any, args: Any, kwargs: dict[str, Any]) -> _Source | None:
        if func is aten.to.dtype and len(args) == 2 and args[1] != args[0].dtype:  # from a mode above
            dtype = args[1]
        elif func is aten._to_copy.default:
            dtype = kwargs.get("dtype") or args[0].dtype
        else:
            return None
        if kwargs.get("memory_format") not in (None, torch.preserve_format):
            return None
        if str(kwargs.get("device") or "cpu") != "cpu":
            return None
        is_weight = is_stand_in(args[0]) or _storage(args[0]) in self.storages
        return _cast_source(args[0], dtype) if is_weight else None


def _only_casts_codes(func: Any, args: Any, kwargs: dict[str, Any]) -> bool:
    """Whether this may be a quantized weight's cast, which keeps its codes."""
    return func is aten._to_copy.default and isinstance(args[0], QuantizedTensor)


def _call_loaded(func: Any, args: Any, kwargs: dict[str, Any]) -> Any:
    # Lookups and products never convert a whole matrix, which can take gigabytes.
    if func is aten.embedding.default and not is_stand_in(args[1]) and (source := _typed_source(args[0])):
        with _unobserved():
            table = source.stored_view(args[0]).cpu()
        return source.convert(func(table, *args[1:], **kwargs))
    if func is aten.mm.default and not is_stand_in(args[0]) and (source := _typed_source(args[1])):
        left, right = args
        with _unobserved():
            blocks = torch.split(source.stored_view(right), max(_BLOCK_ELEMENTS // right.shape[0], 64), 1)
        return torch.cat([func(left, source.convert(block)) for block in blocks], 1)
    for tensor in _torch.written_arguments(func, args, kwargs):
        _fill(_storage(tensor))
    args, kwargs = _torch.tree_map_only(is_stand_in, load, (args, kwargs))
    return func(*args, **kwargs)


def _typed_source(tensor: Tensor) -> _Source | None:
    """Returns None also for an empty view, and for one that reinterprets the bits."""
    source = _source_of(tensor)
    return source if source and tensor.numel() and tensor.dtype == source.dtypes[-1] else None


def _fill(storage: torch.UntypedStorage | None) -> None:
    """Fills a stand-in's own memory, after which it and its views are ordinary tensors."""
    if storage is not None and (source := _sources.get(storage)) is not None:
        with _unobserved():
            flat = torch.empty(0, dtype=source.dtypes[-1], device="cpu").set_(storage)
            flat.copy_(source.load(flat))
        del _sources[storage]


def release_files() -> None:
    """Frees what has been loaded from files."""
    _native.release_mapped_memory()
    _trim_heap(0)  # small results between freed gradients keep glibc from reusing their memory
