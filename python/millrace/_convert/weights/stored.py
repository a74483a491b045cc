"""Tensors in weight files, which are described at once and read one at a time."""

import abc
import functools
import importlib
import itertools
import math
import mmap
import os
import weakref
import zipfile
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch import Tensor

from ... import _native
from ..._errors import Error, warn
from ..._quantized import Encoding, packing, quantized_weight
from ..._quantized.matrix import Matrix
from ..._tensors import mapped
from . import weight_file

_MAP_NORESERVE = 0x4000  # without it, Linux refuses a writable mapping that is larger than its memory


class Codes(NamedTuple):
    """A quantized matrix or stack of matrices, whose decoded values are rounded to ``rounded_to``.

    Each of ``matrices`` yields uint8 [some rows, bytes per row], once. ``mapped`` has all rows, if a file
    holds them in this layout.
    """

    format: str
    rounded_to: torch.dtype
    matrices: Sequence[Iterable[Tensor]]
    mapped: Tensor | None = None


class StoredTensor(abc.ABC):
    """Values that the tensors ``keys`` of weight files make. ``file`` holds the first of them."""

    def __init__(self, file: str, keys: Sequence[str], shape: Sequence[int], dtype: torch.dtype) -> None:
        self.file, self.keys, self.shape, self.dtype = file, tuple(keys), torch.Size(shape), dtype

    @property
    def label(self) -> str:
        """Its name in messages."""
        others = f" with {len(self.keys) - 1} more" if len(self.keys) > 1 else ""
        return f"'{self.keys[0]}'{others}"

    @abc.abstractmethod
    def copy_to(self, destination: Tensor) -> None:
        """Writes the values into a tensor of this shape, in that tensor's dtype."""

    def read(self, dtype: torch.dtype) -> Tensor:
        """Returns the values in new memory."""
        values = torch.empty(self.shape, dtype=dtype, device="cpu")
        self.copy_to(values)
        return values

    def as_weight(self, dtype: torch.dtype) -> Tensor | None:
        """Returns a tensor that a model can hold, or None if that takes reading and converting the values.

        Quantized values stay quantized. Codes that need another layout are written to a temporary file.
        """
        if (codes := self.codes()) is None:
            return None
        rows = packing.CodeRows(codes.format, itertools.chain(*codes.matrices))
        joined = packing.codes_in_file(rows, self.shape) if codes.mapped is None else codes.mapped
        return quantized_weight(codes.format, joined, self.shape, dtype, codes.rounded_to)

    def codes(self) -> Codes | None:
        """Returns None unless the values are rows of one quantized format."""
        return None

    def viewed_as(self, view: Tensor) -> "StoredTensor | None":
        """Returns the part that ``view`` selects from a contiguous tensor, if it can be read alone."""
        return None

    def placeholder(self) -> Tensor:
        return torch.empty(self.shape, dtype=self.dtype, device="meta")


class QuantizedInFile(StoredTensor):
    """A matrix or a stack of matrices that files hold as codes."""

    @abc.abstractmethod
    def codes(self) -> Codes: ...

    def copy_to(self, destination: Tensor) -> None:
        codes = self.codes()
        encoding = Encoding(codes.format, self.shape[-1]).to(codes.rounded_to).to(torch.float32)
        for matrix, chunks in zip(matrices_of(destination), codes.matrices, strict=True):
            first = 0
            for chunk in chunks:
                matrix[first : first + len(chunk)] = Matrix(chunk, encoding).decode()
                first += len(chunk)


def matrices_of(stack: Tensor) -> list[Tensor]:
    """Returns views of the last two dimensions."""
    return [stack[index] for index in itertools.product(*map(range, stack.shape[:-2]))]


def reader_package(module: str, file: str) -> Any:
    """Imports a module of the optional package that reads this file."""
    package = module.partition(".")[0]
    try:
        return importlib.import_module(module)
    except ImportError as error:
        message = f"reading these weights needs the package {package} ({error}); run: pip install {package}"
        raise Error(message, code="unsupported", file=file) from error


class PrivateMapping:
    """A writable mapping of a file, made on first use. Writes do not reach the file."""

    def __init__(self, file: str) -> None:
        self.file = file

    @functools.cached_property
    def _memory(self) -> mmap.mmap:
        with Path(self.file).open("rb") as stream:
            return mmap.mmap(stream.fileno(), 0, flags=mmap.MAP_PRIVATE | _MAP_NORESERVE)

    def tensor(self, offset: int, shape: Sequence[int], dtype: torch.dtype) -> Tensor | None:
        """Returns None for a tensor that is empty or not aligned."""
        count = math.prod(shape)
        if offset % dtype.itemsize or not count:
            return None
        return torch.frombuffer(self._memory, dtype=dtype, count=count, offset=offset).view(shape).data


class InSafetensors(StoredTensor):
    """A tensor of a safetensors file, or a view of one. ``values`` is read-only, from ``map_weights``.

    ``address`` lets another process map a whole tensor, and is None for a view.
    """

    def __init__(
        self, key: str, values: Tensor, mapping: PrivateMapping, offset: int, address: mapped.InFile | None
    ) -> None:
        super().__init__(mapping.file, [key], values.shape, values.dtype)
        self.values, self.address, self._mapping, self._offset = values, address, mapping, offset

    def copy_to(self, destination: Tensor) -> None:
        _native.copy_initial(destination, self.values)

    def as_weight(self, dtype: torch.dtype) -> Tensor | None:
        if dtype != self.dtype or not self.values.is_contiguous():
            return None
        return self._mapping.tensor(self._offset, self.shape, dtype)

    def viewed_as(self, view: Tensor) -> StoredTensor | None:
        if self.address is None:
            return None
        skipped = int(view.storage_offset())
        values = self.values.as_strided(view.shape, view.stride(), skipped)
        offset = self._offset + skipped * self.dtype.itemsize
        return InSafetensors(self.keys[0], values, self._mapping, offset, None)


class _InPickle(StoredTensor):
    def __init__(self, file: str, key: str, values: Tensor) -> None:
        super().__init__(file, [key], values.shape, values.dtype)
        self.values = values

    def copy_to(self, destination: Tensor) -> None:
        destination.copy_(self.values)

    def as_weight(self, dtype: torch.dtype) -> Tensor | None:
        return self.values if dtype == self.dtype else None


RawTensor = InSafetensors | _InPickle  # one key of a file, whose tensor is ``values``


def open_safetensors(path: str, with_fp8: bool = False) -> dict[str, InSafetensors]:
    """Opens a safetensors file, an index of shards, or a folder with either. ``with_fp8`` needs a file."""
    tensors = _native.map_fp8_file(path) if with_fp8 else _native.map_weights(path)
    mapping_of = functools.cache(PrivateMapping)
    is_one_file = Path(path).is_file() and not path.endswith(".json")  # whose name may be that of a link
    places = mapped.places_in_files([each.const_data_ptr() for each in tensors.values()])
    stored = {}
    for (key, values), place in zip(tensors.items(), places, strict=True):
        file, offset = place[:2] if place else (path, 0)  # an empty tensor is in no file
        mapping = mapping_of(path if is_one_file else file)
        stored[key] = InSafetensors(key, values, mapping, offset, mapped.InFile(path, key))
    return stored


def open_pickle(file: str) -> dict[str, _InPickle]:
    """Opens a state dict from ``torch.save``. It runs no code from the file."""
    try:
        can_map = zipfile.is_zipfile(file)
        state = dict(torch.load(file, map_location="cpu", weights_only=True, mmap=can_map))
    except Exception as error:
        raise Error(f"cannot read the weights: {error}", code="bad-file", file=file) from error
    if not can_map:
        warn(f"{file} is read into memory, because files from before PyTorch 1.6 cannot be mapped")
    return {key: _InPickle(file, key, each) for key, each in state.items() if isinstance(each, Tensor)}


class ConvertedFile:
    """A temporary safetensors file with these tensors, which are read and written one at a time.

    Other processes can map it while this object exists.
    """

    def __init__(self, tensors: Mapping[str, StoredTensor]) -> None:
        entries = {name: (each.placeholder(), each.dtype) for name, each in tensors.items()}
        with mapped.temporary_file(1 + sum(each.nbytes for each, _ in entries.values())) as path:
            weight_file.write(path, entries, lambda name: tensors[name].read(tensors[name].dtype))
            descriptor = os.open(path, os.O_RDONLY)
        weakref.finalize(self, os.close, descriptor)
        self.tensors = open_safetensors(str(mapped.path_of_descriptor(descriptor)))
