"""Millrace: pipeline- and data-parallel training of PyTorch models."""

import importlib
from typing import TYPE_CHECKING

from . import _build, _installation
from ._errors import Error
from ._events import Event
from ._plan import Plan
from ._train import train

if TYPE_CHECKING:
    from ._convert import convert
    from ._convert.weights.quantization import dequantize
    from ._explain import explain
    from ._parallel import Explanation, parallelize, release
    from ._pretrained import load_pretrained
    from ._trainer import Trainer
    from ._verify import Verification

__all__ = [
    "Error",
    "Event",
    "Explanation",
    "Plan",
    "Trainer",
    "Verification",
    "__version__",
    "cmake_prefix_path",
    "convert",
    "dequantize",
    "explain",
    "load_pretrained",
    "parallelize",
    "release",
    "train",
]

__version__: str = _build.VERSION

cmake_prefix_path: str = str(_installation.PREFIX)
"""Add this to ``CMAKE_PREFIX_PATH``, and ``find_package(millrace)`` defines ``millrace::millrace``."""

# These import torch, which the `millrace` command must not wait for.
_MODULE_OF = {"Trainer": "._trainer", "Verification": "._verify", "convert": "._convert"}
_MODULE_OF |= dict.fromkeys(["Explanation", "parallelize", "release"], "._parallel")
_MODULE_OF |= {"explain": "._explain", "load_pretrained": "._pretrained"}
_MODULE_OF["dequantize"] = "._convert.weights.quantization"

if not TYPE_CHECKING:

    def __getattr__(name: str) -> object:
        if name not in _MODULE_OF:
            raise AttributeError(f"module 'millrace' has no attribute {name!r}")
        importlib.import_module("torch")  # loads libtorch for the extension module
        return getattr(importlib.import_module(_MODULE_OF[name], __name__), name)


def __dir__() -> list[str]:
    return __all__
