"""Builds the errors that say why a model does not convert."""

import contextlib
import linecache
import sys
import traceback
from collections.abc import Iterable, Iterator
from pathlib import Path
from types import FrameType

import torch

from .._errors import Error, error_type

_LIBRARIES = (f"{Path(torch.__file__).parent}/", f"{Path(__file__).parents[1]}/", "<", contextlib.__file__)
_KEPT_KINDS = (torch.OutOfMemoryError, IndexError, ValueError, TypeError, AssertionError, NotImplementedError)


def is_installed(file: object) -> bool:
    """Whether a source file belongs to an installed package, which a script's author does not edit."""
    return "-packages/" in str(file)


def is_installed_module(module: torch.nn.Module) -> bool:
    return is_installed(getattr(sys.modules.get(type(module).__module__), "__file__", ""))


def module_name(path: str) -> str:
    return {"": "the model's forward", "loss": "the loss"}.get(path, f"submodule '{path}'")


def unsupported(path: str, reason: str, advice: str, line: str = "") -> Error:
    place = module_name(path) + (f" ({line})" if line else "")
    return Error(f"cannot convert {place}: {reason}; {advice}", code="unsupported")


@contextlib.contextmanager
def rejecting_failures() -> Iterator[None]:
    """Turns any failure of the converter's own into a rejection, so that the model can run in Python."""
    try:
        yield
    except (Error, Warning):
        raise
    except Exception as error:
        reason = f"the converter failed with {type(error).__name__}: {str(error).partition(chr(10))[0]}"
        raise Error(reason.replace("; ", ", "), code="unsupported") from error


@contextlib.contextmanager
def reporting_bad_batch(
    kind: type[Exception] = Exception, passing: type[Exception] | tuple[()] = ()
) -> Iterator[None]:
    """Blames a failure other than ``passing`` on the batch. Use it where PyTorch itself runs the model."""
    try:
        yield
    except passing:
        raise
    except kind as error:
        kept = next((each for each in _KEPT_KINDS if isinstance(error, each)), Error)
        text = f"the model fails on the batch with {type(error).__name__}: {error}"
        raise error_type(kept)(text, code="invalid-argument") from error


def without_advice(reason: str) -> str:
    return reason.rpartition("; ")[0] or reason


def source_line(frames: Iterable[tuple[FrameType, int]] | None = None) -> str:
    """Describes the innermost line of the model's own code, by default in the current call stack."""
    for frame, number in traceback.walk_stack(None) if frames is None else frames:
        file = frame.f_code.co_filename
        if file.startswith(_LIBRARIES[1]) and file.endswith(("batch.py", "conversion.py")):
            break  # what follows called the converter
        if not file.startswith(_LIBRARIES):
            return f"{Path(file).name}:{number}: `{linecache.getline(file, number).strip()}`"
    return ""


def clear_frames(failure: BaseException | None, earlier: BaseException | None) -> None:
    """Drops the variables that a failure and its causes hold, up to an ``earlier`` one of the caller's."""
    while failure is not None and failure is not earlier:
        traceback.clear_frames(failure.__traceback__)
        for frame, _ in list(traceback.walk_tb(failure.__traceback__))[1:]:
            frame.f_locals.keys()  # reading them updates a copy that the frame may have made
        if isinstance(failure, Error):  # it names its line, and the frames' closures would hold tensors
            failure.__traceback__ = None
        failure = failure.__cause__ or failure.__context__
