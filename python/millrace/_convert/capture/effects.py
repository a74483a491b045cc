"""Finds and undoes the side effects of a forward pass, which a converted call would not repeat."""

import builtins
import contextlib
import functools
import io
import itertools
import logging
import random
import types
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.nn import Module

from ... import _torch
from ..._errors import Error
from ..module import state, threads
from ..module.guards import Guards
from ..rejection import is_installed, unsupported
from .compiled_functions import looks_outside, name_of
from .recorder import Recorder
from .watcher import Watcher

_GENERATORS = ("Generator", "RandomState")  # of NumPy and PyTorch
_OUTSIDE = "do that outside the model"
_SMALL = 1 << 20  # elements of a tensor that is copied in case a trial writes into it


class Effects:
    """Rejects a trace at its first side effect. ``found`` keeps it, because the model may catch the error."""

    def __init__(self, recorder: Recorder) -> None:
        self.found: list[Error] = []
        self._recorder = recorder

    def add(self, effect: Error) -> None:
        self.found.append(effect)
        self.raise_first()

    def raise_first(self) -> None:
        """Raises the first effect, if any. Call it after the pass too, as the model may have caught it."""
        if self.found:
            raise self.found[0]

    def add_here(self, reason: str, advice: str = _OUTSIDE) -> None:
        self.add(self._recorder.reject(reason, advice))

    def add_outside_call(self, builtin: object) -> None:
        reason = f"it calls {name_of(builtin)}, which may use a file, the clock or other outside state"
        self.add_here(reason, "do that outside the model, and pass the value")

    @contextlib.contextmanager
    def watching(self, model: Module) -> Iterator[None]:
        """Finds output, seeding, and changes to what the model has registered."""
        seedings = []

        def seed(original: Callable[..., object], *args: object, **kwargs: object) -> object:
            reason = "it sets PyTorch's generator and draws from it"
            seedings.append(self._recorder.reject(reason, "keep those numbers in a buffer"))
            self.add_here("it sets PyTorch's generator")
            return original(*args, **kwargs)

        before = _registered(model)
        with contextlib.ExitStack() as stack:
            stack.enter_context(_redirecting_output(self.add_here))
            for owner, name in itertools.product((torch, torch.random), ("manual_seed", "set_rng_state")):
                stack.enter_context(
                    threads.replaced(owner, name, functools.partial(seed, getattr(owner, name)))
                )
            yield
        if seedings and self._recorder.draws:  # Millrace's generator would not repeat its draws
            raise seedings[0]
        if _registered(model) != before:
            self.add(
                unsupported("", "it adds or removes a parameter, buffer or submodule", "do that beforehand")
            )

    def check_function(self, func: object, args: Sequence[object], kwargs: Mapping[str, object]) -> None:
        tensor: Any = Tensor
        if func in (Tensor.retain_grad, tensor.grad.__get__, tensor.grad.__set__):
            self.add_here("it uses a tensor's grad")
        sets_flag = func in (Tensor.requires_grad_, tensor.requires_grad.__set__)
        if sets_flag and isinstance(args[0], torch.nn.Parameter):
            wanted = args[1] if len(args) > 1 else kwargs.get("requires_grad", True)
            if wanted != args[0].requires_grad:
                self.add_here("it changes requires_grad of a parameter")
        if kwargs.get("generator") is not None:
            self.add_here("it draws from a generator of its own", "use PyTorch's global one")

    def check_reachable(self, label: str, value: object) -> None:
        """Reports a file, iterator or generator. Call it before the model uses one, which is irreversible."""
        is_generator = isinstance(value, random.Random) or type(value).__name__ in _GENERATORS
        if isinstance(value, io.IOBase):
            self.add(unsupported("", f"{label} is an open file", "use it outside the model"))
        elif isinstance(value, Iterator) or (is_generator and not isinstance(value, Module)):
            reason = f"{label} is an iterator or a random generator"
            self.add(unsupported("", reason, "pass its values as tensors"))
        wrapped = value.func if isinstance(value, functools.partial) else None
        if isinstance(wrapped, types.BuiltinFunctionType) and looks_outside(wrapped):
            self.add_outside_call(wrapped)  # no observer sees a call that compiled code makes


@contextlib.contextmanager
def undone(roots: Mapping[str, Any]) -> Iterator[None]:
    """Hides a trial run of the modules and functions in ``roots`` from the script.

    Their output is dropped, and the variables, objects and small tensors that they change are restored.
    The attributes of the root ``model`` are left to the caller.
    """
    copies: list[tuple[Tensor, int, Tensor]] = []

    def keep(label: str, value: object) -> None:
        if type(value) is not Tensor or value.layout != torch.strided or value.is_inference():
            return
        if value.is_cpu and value.numel() <= _SMALL:
            with _torch.DisableTorchFunction(), _torch.DisableTorchDispatch():
                copies.append((value, _torch.version(value), value.detach().clone()))

    watcher = Watcher(Guards(), roots, keep)
    others = [
        state.ModuleSnapshot(root)
        for name, root in roots.items()
        if name != "model" and isinstance(root, Module)
    ]
    generators = state.GeneratorStates(roots["model"])
    try:
        with _redirecting_output(lambda reason: None), watcher:
            yield
    finally:
        watcher.changes.undo()
        generators.rewind()
        for snapshot in others:
            snapshot.restore()
        for tensor, version, values in copies:
            if _torch.version(tensor) != version and tensor.shape == values.shape:
                tensor.data.copy_(values)


@contextlib.contextmanager
def _redirecting_output(note: Callable[[str], None]) -> Iterator[None]:
    """Calls ``note`` in place of printing or logging. A library's log passes: it warns once, as a rule."""

    def handle(
        logger: logging.Logger,
        record: logging.LogRecord,
        original: Callable[..., None] = logging.Logger.handle,
    ) -> None:
        if is_installed(record.pathname):
            original(logger, record)
        elif not logger.disabled:
            note("it writes to a log")

    with (
        threads.replaced(builtins, "print", lambda *args, **kwargs: note("it prints")),
        threads.replaced(logging.Logger, "handle", handle),
    ):
        yield


def _registered(model: Module) -> list[int | str]:
    buffers = [name for name, _ in model.named_buffers(remove_duplicate=False)]
    return [*map(id, model.modules()), *map(id, model.parameters()), *buffers]
