"""Makes a call that activation checkpointing repeats run where it ran the first time.

The workers save other tensors than Python does, and draw other random numbers.
"""

import enum
import inspect
import weakref
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import torch

from .. import _torch
from .conversions import InPython


class Role(enum.Enum):
    ENTRY = "called by the script"
    BLOCK = "called by a module that runs in Python around its blocks"
    PLAIN = "run as it is"


@dataclass
class Choice:
    """Where one call ran. An entry or a block without a ``fallback`` ran on the workers."""

    role: Role
    fallback: InPython | None = None
    is_repeated: bool = False


class Choices:
    """A module's choices within each non-reentrant checkpoint that is still alive."""

    def __init__(self) -> None:
        self._made = weakref.WeakKeyDictionary[Any, list[Choice]]()
        self._repeated = weakref.WeakKeyDictionary[Any, Counter[Any]]()

    def next(self, role: Role) -> Choice:
        """Returns the earlier choice if this call repeats one, or else a new one for the caller to fill."""
        choice, frames = Choice(role), []
        for variables in map(_closure, _pack_hooks()):
            frames += [variables["frame"]] if "frame" in variables else []
            if "target_frame_ref" in variables:
                frame, run = variables["target_frame_ref"](), variables["gid"]
                counts = self._repeated.setdefault(frame, Counter())
                made = self._made.get(frame, [])[counts[run] :]
                choice = made[0] if made else Choice(Role.PLAIN)  # it was not intercepted then
                choice.is_repeated = True
                counts[run] += 1
                break
        for frame in frames:
            self._made.setdefault(frame, []).append(choice)
        return choice

    def forbid_repetition(self) -> None:
        def fail(*args: object) -> None:
            raise cannot_repeat("the model was released")

        for frame, made in self._made.items():
            if any(choice.role is not Role.PLAIN and choice.fallback is None for choice in made):
                frame.recompute_fn = fail


def cannot_repeat(reason: str) -> RuntimeError:
    return RuntimeError(f"activation checkpointing cannot repeat a call on Millrace's workers: {reason}")


def is_in_function() -> bool:
    """Whether the ``forward`` of an ``autograd.Function``, such as a reentrant checkpoint, is running."""
    return not _torch.is_fwd_grad_enabled() and not torch.is_inference_mode_enabled()


def _pack_hooks() -> list[Callable[..., object]]:
    """Returns the active hooks that pack saved tensors, the innermost first."""
    with _torch.without_saved_tensors_hooks() as hooks:
        return hooks


def _closure(hook: Any) -> dict[str, Any]:
    if getattr(hook, "__module__", "") != "torch.utils.checkpoint":
        return {}
    hook = inspect.unwrap(hook)
    cells = zip(hook.__code__.co_freevars, hook.__closure__ or (), strict=True)
    return {name: cell.cell_contents for name, cell in cells}
