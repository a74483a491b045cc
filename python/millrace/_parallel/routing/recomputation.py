"""Makes a call that activation checkpointing repeats run where it ran the first time.

The workers save other tensors than Python does, and draw other random numbers.
"""

import enum
import inspect
import traceback
import weakref
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from types import FrameType
from typing import Any

import torch
from torch.utils.checkpoint import CheckpointFunction

from ... import _torch
from ..ddp.distributed import is_in_backward
from .conversions import InPython

_FORWARD, _BACKWARD = CheckpointFunction.forward.__code__, CheckpointFunction.backward.__code__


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
    is_reentrant: bool = False  # a reentrant checkpoint will repeat it, with gradients


class Choices:
    """A module's choices within each checkpoint that is still alive."""

    def __init__(self) -> None:
        self._made = weakref.WeakKeyDictionary[Any, list[Choice]]()
        self._repeated = weakref.WeakKeyDictionary[Any, Counter[Any]]()

    def next(self, role: Role, follows_reentrant: bool) -> Choice:
        """Returns the earlier choice if this call repeats one, or else a new one for the caller to fill.

        A reentrant checkpoint gets the choice only with ``follows_reentrant``.
        """
        choice, frames = Choice(role), []
        for variables in map(_closure, _pack_hooks()):
            frames += [variables["frame"]] if "frame" in variables else []
            if "target_frame_ref" in variables:
                choice = self._repeat(variables["target_frame_ref"](), variables["gid"])
                break
        else:
            if follows_reentrant and (context := _only_reentrant_checkpoint()) is not None:
                frames.append(context)
                choice.is_reentrant = True
            elif self._made and (context := _recomputing_checkpoint()) is not None and context in self._made:
                choice = self._repeat(context, _torch.current_graph_task_id())
        for frame in frames:
            self._made.setdefault(frame, []).append(choice)
        return choice

    def _repeat(self, frame: object, run: object) -> Choice:
        counts = self._repeated.setdefault(frame, Counter())
        made = self._made.get(frame, [])[counts[run] :]
        choice = made[0] if made else Choice(Role.PLAIN)  # it was not intercepted then
        choice.is_repeated = True
        counts[run] += 1
        return choice

    def forbid_repetition(self) -> None:
        def fail(*args: object) -> None:
            raise cannot_repeat("the model was released")

        for frame, made in self._made.items():
            if any(choice.role is not Role.PLAIN and choice.fallback is None for choice in made):
                frame.recompute_fn = frame.run_function = fail  # in the two kinds of checkpoint


def cannot_repeat(reason: str) -> RuntimeError:
    return RuntimeError(f"activation checkpointing cannot repeat a call on Millrace's workers: {reason}")


def is_in_function() -> bool:
    """Whether the ``forward`` of an ``autograd.Function``, such as a reentrant checkpoint, is running."""
    return not _torch.is_fwd_grad_enabled() and not torch.is_inference_mode_enabled()


def _functions() -> Iterator[FrameType]:
    """Yields the frames that may be a pass of an ``autograd.Function``, the innermost first."""
    for frame, _ in traceback.walk_stack(inspect.currentframe()):
        code = frame.f_code
        is_static = code.co_name in ("forward", "backward") and code.co_varnames[:1] != ("self",)
        if is_static and frame.f_globals.get("__package__") != __package__:
            yield frame


def _only_reentrant_checkpoint() -> object | None:
    """Returns the context of a reentrant checkpoint whose first pass is running, within no other function."""
    frames = list(_functions()) if is_in_function() else []
    return frames[0].f_locals["ctx"] if [each.f_code for each in frames] == [_FORWARD] else None


def _recomputing_checkpoint() -> object | None:
    frame = next(_functions(), None) if is_in_backward() else None
    return frame.f_locals["ctx"] if frame is not None and frame.f_code is _BACKWARD else None


def _pack_hooks() -> list[Callable[..., object]]:
    """Returns the active hooks that pack saved tensors, the innermost first."""
    if not _torch.top_saved_tensors_hooks(True):  # the usual case, and much faster
        return []
    with _torch.without_saved_tensors_hooks() as hooks:
        return hooks


def _closure(hook: Any) -> dict[str, Any]:
    if getattr(hook, "__module__", "") != "torch.utils.checkpoint":
        return {}
    hook = inspect.unwrap(hook)
    cells = zip(hook.__code__.co_freevars, hook.__closure__ or (), strict=True)
    return {name: cell.cell_contents for name, cell in cells}
