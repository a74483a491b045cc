"""The exception that Millrace raises, and its warnings."""

import functools
import re
import sys
import types
import warnings
from typing import Any

from ._wording import argument_of, for_train, for_trainer

_LIBRARIES = ("millrace", "torch", "contextlib", "functools", "weakref")
_CANNOT_ALLOCATE = "DefaultCPUAllocator: can't allocate memory"  # PyTorch's words
_NO_PLAN_FITS = re.compile(r"no plan on .* fits in memory")
_OUT_OF_MEMORY = (
    "ran out of memory. "  # Accelerate's batch size finder looks for these words, with the period
)


class Error(RuntimeError):
    """A rejected input or a failed run, with the fields of the command line's JSON error.

    These are ``message``, ``code``, ``file``, ``line``, ``key``, ``rank``, ``stage``, ``microbatch`` and
    ``action``. Fields that do not apply are ``None``. docs/errors.md lists the codes.
    A lack of memory is also a ``torch.OutOfMemoryError``.
    """

    def __new__(cls, message: str, *, code: str = "internal", **place: object) -> "Error":
        torch = sys.modules.get("torch")  # the `millrace` command does not load it
        if cls is Error and torch and _lacks_memory(message, code):
            return super().__new__(error_type(torch.OutOfMemoryError))
        return super().__new__(cls)

    def __init__(
        self,
        message: str,
        *,
        code: str = "internal",
        file: str | None = None,
        line: int | None = None,
        key: str | None = None,
        rank: int | None = None,
        stage: int | None = None,
        microbatch: int | None = None,
        action: str | None = None,
    ) -> None:
        super().__init__(_OUT_OF_MEMORY * _lacks_memory(message, code) + message)
        self.message = message
        self.code = "out-of-memory" if code == "internal" and _CANNOT_ALLOCATE in message else code
        self.file = file
        self.line = line
        self.key = key
        self.rank = rank
        self.stage = stage
        self.microbatch = microbatch
        self.action = action
        self._is_about_toml = file is not None

    def __str__(self) -> str:
        place = f"{self.file}:{self.line}" if self.file and self.line else self.file
        key = self.key if self._is_about_toml else argument_of(self.key or "")
        text = ": ".join(filter(None, [place, key, self.message]))
        return text if self.rank is None else f"{text} (rank {self.rank})"

    def __reduce__(self) -> tuple[object, ...]:
        kinds = type(self).__bases__ if type(self).__name__ == Error.__name__ else (type(self),)
        return _unpickled, (kinds[-1], self.message, self.code), vars(self)


def _lacks_memory(message: str, code: str) -> bool:
    return code == "out-of-memory" or _CANNOT_ALLOCATE in message or bool(_NO_PLAN_FITS.match(message))


@functools.cache
def error_type(kind: type[Exception]) -> type[Error]:
    """Returns the class of the errors that are also of this kind, which PyTorch would raise."""
    if issubclass(kind, Error) or issubclass(Error, kind):
        return kind if issubclass(kind, Error) else Error
    return type(Error.__name__, (Error, kind), {"__module__": Error.__module__})


def _unpickled(kind: Any, message: str, code: str) -> Error:
    return error_type(kind)(message, code=code)


def native_error(fields: dict[str, Any], from_toml: bool = False) -> Error:
    """Makes an ``Error`` of a JSON error. Without ``from_toml``, keys become ``Trainer``'s arguments."""
    reword = for_train if from_toml else for_trainer
    fields = {**fields, "message": reword(fields["message"])}
    error = Error(**fields)
    error._is_about_toml |= from_toml
    return error


def invalid(message: str, key: str | None = None) -> Error:
    return Error(message, code="invalid-argument", key=key)


def is_process_loss(error: BaseException | None) -> bool:
    """Whether it reports a lost or frozen process."""
    return isinstance(error, Error) and error.code in ("peer-lost", "timeout")


def script_frame() -> tuple[types.FrameType, int]:
    """The nearest frame of the user's code, and its stack level as the caller would pass it to ``warn``."""
    level, frame = 1, sys._getframe(1)
    while frame.f_back and frame.f_globals.get("__name__", "").partition(".")[0] in _LIBRARIES:
        level, frame = level + 1, frame.f_back
    return frame, level


def warn(message: str) -> None:
    """Warns at the nearest line of the user's code."""
    warnings.warn(message, stacklevel=script_frame()[1])
