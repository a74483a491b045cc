"""Writes a safetensors file in chunks, so that mapped tensors need no memory."""

import json
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path

import torch
from torch import Tensor

from ... import _native
from ..._errors import Error
from ..._tensors.mapped import read
from ..ir.graph import torch_name

_CHUNK_ELEMENTS = 1 << 21


def write(
    file: Path, tensors: Mapping[str, tuple[Tensor, torch.dtype]], load: Callable[[str], Tensor] | None = None
) -> None:
    """Stores each tensor in the dtype beside it; the widest first, so that all are aligned.

    With ``load``, which returns a tensor's values by its name, ``tensors`` supply only the shapes.
    """
    ordered = sorted(tensors.items(), key=lambda item: -item[1][1].itemsize)
    codes = _native.safetensors_dtypes()
    header, offset = {}, 0
    for name, (tensor, dtype) in ordered:
        if torch_name(dtype) not in codes:
            raise Error(f"a model folder cannot hold '{name}', which is {dtype}", code="unsupported")
        end = offset + tensor.numel() * dtype.itemsize
        header[name] = {
            "dtype": codes[torch_name(dtype)],
            "shape": tensor.shape,
            "data_offsets": [offset, end],
        }
        offset = end
    text = json.dumps(header).encode()
    text += b" " * (-len(text) % 8)
    with file.open("wb") as stream:
        stream.write(len(text).to_bytes(8, "little") + text)
        for name, (tensor, dtype) in ordered:
            stream.writelines(_chunks(tensor if load is None else load(name), dtype))


def _chunks(tensor: Tensor, dtype: torch.dtype) -> Iterator[memoryview]:
    flat = tensor.resolve_conj().resolve_neg().reshape(-1)
    for chunk in flat.split(_CHUNK_ELEMENTS) if len(flat) else ():  # type: ignore[no-untyped-call]
        yield read(chunk, dtype).view(torch.uint8).numpy().data
