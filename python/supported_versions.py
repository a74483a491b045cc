"""The versions of Python and PyTorch that Millrace supports. Refuses others before a download or a build.

pip loads this as a plugin of scikit-build-core. ./quickstart and CMake run it, and CMake reads ``TORCHES``.
It must also start on a Python that it refuses.
"""

from __future__ import annotations

import sys
import sysconfig
from collections.abc import Mapping

PYTHONS = ("3.11", "3.12", "3.13", "3.14")
TORCHES = ("2.15", "2.16")


def check_python() -> None:
    """The converter reads bytecode and frames, which change with every version."""
    found = f"{sys.version_info[0]}.{sys.version_info[1]}"
    if sysconfig.get_config_var("Py_GIL_DISABLED"):
        found += " without the GIL"
    if found not in PYTHONS:
        sys.exit(f"Millrace needs Python {PYTHONS[0]} to {PYTHONS[-1]}, but {sys.executable} is {found}.")


def _installed_torch() -> str:
    """Returns its minor version, which must be a supported one."""
    from importlib import metadata  # Python 3.7 has none

    try:
        found = ".".join(metadata.version("torch").split(".")[:2])
    except metadata.PackageNotFoundError:
        found = "none"
    if found not in TORCHES:
        sys.exit(
            f"Millrace needs PyTorch {' or '.join(TORCHES)}, but {found} is installed. "
            f"Run `pip install 'torch=={TORCHES[-1]}.*'`."
        )
    return found


def get_requires_for_dynamic_metadata(settings: Mapping[str, object]) -> list[str]:
    """Returns the PyTorch of an isolated build. pip would download one in pyproject.toml before any check."""
    check_python()
    return [f"torch=={TORCHES[-1]}.*"]


def dynamic_metadata(settings: Mapping[str, object], project: Mapping[str, object]) -> dict[str, list[str]]:
    """Returns the dependencies, with the minor version of PyTorch that builds the wheel."""
    check_python()
    # PyTorch does not require numpy, and the converter calls Tensor.numpy().
    return {"dependencies": [f"torch=={_installed_torch()}.*", "numpy", "safetensors"]}


def dynamic_wheel(settings: Mapping[str, object]) -> dict[str, bool]:
    return {"dependencies": True}


if __name__ == "__main__":
    check_python()
