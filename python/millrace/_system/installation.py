"""Finds the native files and PyTorch. Does not import torch, so that planning commands start quickly."""

import importlib.util
import os
import re
import sys
from pathlib import Path
from typing import NoReturn

from .. import _build

PREFIX = Path(_build.__file__).resolve().parent
PROGRAM = PREFIX / "bin" / "millrace"


def _refuse(reason: str) -> NoReturn:
    message = f"millrace {_build.VERSION} was built for {reason}"
    # The command imports this before it can catch errors.
    if sys.argv and Path(sys.argv[0]).name == "millrace":
        sys.exit(message)
    raise ImportError(message)


def _check_python() -> None:
    found = f"{sys.version_info[0]}.{sys.version_info[1]}"
    if found != _build.PYTHON_VERSION:
        _refuse(f"Python {_build.PYTHON_VERSION}, but {sys.executable} is {found}. Install it with this one.")


def _find_torch() -> Path:
    """Returns PyTorch's folder. Its C++ interface changes with every minor version."""
    spec = importlib.util.find_spec("torch")
    found = "no PyTorch is installed"
    if spec is not None and spec.origin is not None:
        folder = Path(spec.origin).resolve().parent
        version_file = folder / "version.py"
        text = version_file.read_text(encoding="utf-8") if version_file.is_file() else ""
        match = re.search(r"^__version__ = ['\"]((\d+\.\d+)[^'\"]*)", text, re.MULTILINE)
        if match and match[2] == _build.TORCH_VERSION:
            return folder
        found = f"{folder} holds {f'PyTorch {match[1]}' if match else 'an unknown version'}"
    _refuse(
        f"PyTorch {_build.TORCH_VERSION}, but {found}. "
        f"Run `pip install 'torch=={_build.TORCH_VERSION}.*'`, or install the wheel for your PyTorch, "
        "or build Millrace for it with `pip install --no-build-isolation .`"
    )


_check_python()
TORCH = _find_torch()


def program_environment() -> dict[str, str]:
    """The environment for PROGRAM, which by itself finds libtorch only in the same site-packages."""
    environment = os.environ | {"MILLRACE_INTERPRETER": sys.executable}  # for the self-test
    if TORCH.parent != PREFIX.parent:
        folders = [str(TORCH / "lib"), environment.get("LD_LIBRARY_PATH", "")]
        environment["LD_LIBRARY_PATH"] = os.pathsep.join(filter(None, folders))
    return environment
