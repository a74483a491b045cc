"""Millrace: pipeline- and data-parallel training on libtorch."""

from . import _build, _installation
from ._errors import Error
from ._train import train

__all__ = ["Error", "__version__", "cmake_prefix_path", "train"]

__version__: str = _build.VERSION

cmake_prefix_path: str = str(_installation.PREFIX)
"""Add this to ``CMAKE_PREFIX_PATH``, and ``find_package(millrace)`` defines ``millrace::millrace``."""
