"""The exception that Millrace raises, and its warnings."""

import sys
import types
import warnings
from typing import Any

from ._wording import argument_of, for_train, for_trainer

_LIBRARIES = ("millrace", "torch", "contextlib", "functools", "weakref")


class Error(Exception):
    """A rejected input or a failed run, with the fields of the command line's JSON error.

    These are ``message``, ``code``, ``file``, ``line``, ``key``, ``rank``, ``stage``, ``microbatch`` and
    ``action``. Fields that do not apply are ``None``. docs/errors.md lists the codes.
    """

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
        super().__init__(message)
        self.message = message
        self.code = code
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
