"""Reads a checkpoint of any number of processes by its documented format, without Millrace's code.

As a script, it prints the digest of a checkpoint's tensors, and needs only the standard library.
"""

import functools
import hashlib
import itertools
import json
import math
import sys
import zlib
from pathlib import Path


def _stored_bytes(path):
    data = path.read_bytes()
    start = 8 + int.from_bytes(data[:8], "little")
    header = json.loads(data[8:start])
    header.pop("__metadata__", None)
    payload = memoryview(data)[start:]
    return {key: payload[slice(*each["data_offsets"])] for key, each in header.items()}


def _assemble(shape, slices):
    if len(slices) == 1:
        return bytes(slices[0][1])
    rows = {}  # by the index of their first element
    for each, data in slices:
        axes = [range(at, at + size) for at, size in zip(each["offsets"], each["shape"], strict=True)]
        length = len(data) // math.prod(each["shape"][:-1])
        for row, index in enumerate(itertools.product(*axes[:-1], axes[-1][:1])):
            rows[index] = data[row * length : (row + 1) * length]
    assert sum(math.prod(each["shape"]) for each, _ in slices) == math.prod(shape)
    return b"".join(rows[index] for index in sorted(rows))


def content(folder):
    """The dtype, shape and bytes of each tensor, by name."""
    read = functools.cache(lambda file: _stored_bytes(Path(folder, file)))
    tensors = {}
    for entry in json.loads(Path(folder, "manifest.json").read_text())["tensors"]:
        listed = entry.get("slices", [entry | {"file": "tensors.safetensors", "key": entry["name"]}])
        slices = [(each, read(each["file"])[each["key"]]) for each in listed]
        assert all(zlib.crc32(data) == each["crc32"] for each, data in slices), entry["name"]
        tensors[entry["name"]] = entry["dtype"], entry["shape"], _assemble(entry["shape"], slices)
    return tensors


def digest(folder):
    result = hashlib.sha256()
    for name, (dtype, shape, data) in sorted(content(folder).items()):
        result.update(f"{name} {dtype} {shape}".encode() + data)
    return result.hexdigest()


def load_tensors(folder):
    import numpy as np

    return {
        name: np.frombuffer(data, dtype).reshape(shape)
        for name, (dtype, shape, data) in content(folder).items()
    }


if __name__ == "__main__":
    print(digest(sys.argv[1]))
