"""Makes a call that repeats an earlier one run as that did.

The workers save other tensors than Python does, and draw other random numbers. A checkpoint's hooks for saved
tensors show the first kind of repetition. The second shows in the generator, which is in an earlier state.
"""

import contextlib
import ctypes
import enum
import inspect
import traceback
import weakref
from collections import Counter, OrderedDict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.utils.checkpoint import CheckpointFunction

from ... import _torch
from ..._convert.check.eager import MillraceDraws
from ..._convert.module import state
from .conversions import InPython

_REMEMBERED_CALLS = 1 << 16


class Role(enum.Enum):
    ENTRY = "called by the script"
    BLOCK = "called by a module that runs in Python around its blocks"
    PLAIN = "run as it is"


class WorkerDraws(NamedTuple):
    """What decides a call's random numbers on the workers, beside its seed."""

    batch_dims: list[int]
    samples: int
    is_on_gpu: bool

    def agree_with(self, other: "WorkerDraws") -> bool:
        pairs = zip(self.batch_dims, other.batch_dims, strict=False)
        return self.samples == other.samples and all(own == theirs for own, theirs in pairs)

    @contextlib.contextmanager
    def in_python(self, reason: str) -> Iterator[None]:
        """Gives PyTorch's operators these numbers. Checkpoints are off, as they would repeat others."""
        if self.is_on_gpu:
            raise cannot_repeat(f"{reason}, and Python cannot repeat the random draws of a GPU's worker")

        def refuse() -> None:
            raise cannot_repeat(f"{reason}, and no argument of its reentrant checkpoint needs a gradient")

        seed = int(torch.randint(1 << 62, (), device="cpu"))  # as `Invocation.draw_seed` does
        key = torch.tensor([seed, 0, 0, self.samples], device="cpu")
        with state.without_checkpoints(on_detached=refuse), MillraceDraws(self.batch_dims, key):
            yield


@dataclass(slots=True)
class Choice:
    """Where one call ran. An entry or a block without a ``fallback`` ran on the workers.

    It has ``draws`` if it has drawn there, or repeats a call that has.
    """

    role: Role
    fallback: InPython | None = None
    draws: WorkerDraws | None = None
    is_checkpointed: bool = False  # without reentry
    is_repeated: bool = False  # by that checkpoint
    opens: bool | None = None  # whether it ran around blocks, if it ran in Python

    def keep_opening(self, opens: bool) -> bool:
        """Notes whether the call runs around blocks. A repetition gets the first answer."""
        self.opens = opens if self.opens is None else self.opens
        return self.opens


class DrawHistory:
    """A model's latest calls that have drawn random numbers, by the state in which they found the generators.

    A script that restores such a state, as GradCache and reentrant checkpoints do, expects the same numbers.
    """

    def __init__(self, gpus: Sequence[torch.device]) -> None:
        self._gpus, self._choices = gpus, OrderedDict[int, Choice]()
        self.has_worker_draws = False  # whether any call, or one of its blocks, may have drawn on a worker

    def states(self, tensors: Sequence[Tensor]) -> list[bytes]:
        """Returns the states of the generators that a call with these arguments may use."""
        gpus = self._gpus or [each.device for each in tensors[:1] if not (each.is_cpu or each.is_meta)]
        readers = ((getattr(torch.get_device_module(gpu), "get_rng_state", None), gpu) for gpu in gpus)
        found = [torch.get_rng_state(), *(read(gpu) for read, gpu in readers if read)]
        return [ctypes.string_at(each.data_ptr(), each.nbytes) for each in found]

    def find(self, key: Callable[[], int]) -> Choice | None:
        return self._choices.get(key()) if self._choices else None

    def add(self, key: int, choice: Choice) -> None:
        self._choices.setdefault(key, choice)
        self.has_worker_draws |= bool(choice.draws or choice.opens)
        if len(self._choices) > _REMEMBERED_CALLS:
            self._choices.popitem(last=False)

    def clear(self) -> None:
        self._choices.clear()
        self.has_worker_draws = False


class Choices:
    """A module's choices within each checkpoint that is still alive."""

    def __init__(self) -> None:
        self._made = weakref.WeakKeyDictionary[Any, list[Choice]]()
        self._repeated = weakref.WeakKeyDictionary[Any, Counter[Any]]()

    def next(self, role: Role) -> Choice:
        """Returns the earlier choice if a checkpoint repeats this call, or else a new one to fill."""
        choice, frames = Choice(role), []
        for variables in map(_closure, _pack_hooks()):
            frames += [variables["frame"]] if "frame" in variables else []
            if "target_frame_ref" in variables:
                choice = self._repeat(variables["target_frame_ref"](), variables["gid"])
                break
        for frame in frames:
            self._made.setdefault(frame, []).append(choice)
            choice.is_checkpointed = True
        return choice

    def add_to_reentrant(self, choice: Choice) -> None:
        """Lets ``forbid_repetition`` know the reentrant checkpoints whose first pass is running."""
        for frame, _ in traceback.walk_stack(inspect.currentframe()) if is_in_function() else ():
            if frame.f_code is CheckpointFunction.forward.__code__:
                self._made.setdefault(frame.f_locals["ctx"], []).append(choice)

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
    return RuntimeError(f"cannot repeat a call that ran on Millrace's workers: {reason}")


def is_in_function() -> bool:
    """Whether the ``forward`` of an ``autograd.Function``, such as a reentrant checkpoint, is running."""
    return not _torch.is_fwd_grad_enabled() and not torch.is_inference_mode_enabled()


def may_be_repeated() -> bool:
    """Whether a checkpoint of either kind may be around the present call."""
    return bool(_torch.top_saved_tensors_hooks(True)) or is_in_function()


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
