"""Millrace: pipeline- and data-parallel training of PyTorch models."""

import importlib
from typing import TYPE_CHECKING

from . import _build
from ._api.train import train
from ._errors import Error
from ._reports.events import Event
from ._reports.plan import Plan
from ._system import installation

if TYPE_CHECKING:
    from ._api.explain import explain
    from ._api.pretrained import load_pretrained
    from ._api.trainer import Trainer
    from ._convert import convert
    from ._convert.weights.quantization import dequantize
    from ._parallel import Explanation, parallelize, release
    from ._reports.verification import Verification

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

cmake_prefix_path: str = str(installation.PREFIX)
"""Add this to ``CMAKE_PREFIX_PATH``, and ``find_package(millrace)`` defines ``millrace::millrace``."""

# These import torch, which the `millrace` command must not wait for.
_MODULE_OF = {"Trainer": "._api.trainer", "Verification": "._reports.verification", "convert": "._convert"}
_MODULE_OF |= dict.fromkeys(["Explanation", "parallelize", "release"], "._parallel")
_MODULE_OF |= {"explain": "._api.explain", "load_pretrained": "._api.pretrained"}
_MODULE_OF["dequantize"] = "._convert.weights.quantization"

if not TYPE_CHECKING:

    def __getattr__(name: str) -> object:
        if name not in _MODULE_OF:
            raise AttributeError(f"module 'millrace' has no attribute {name!r}")
        importlib.import_module("torch")  # loads libtorch for the extension module
        return getattr(importlib.import_module(_MODULE_OF[name], __name__), name)


def __dir__() -> list[str]:
    return __all__
