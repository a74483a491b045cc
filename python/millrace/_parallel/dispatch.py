"""Decides for each call of a module whether it runs on an earlier conversion, a new one, or in Python."""

import time
from collections import deque
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor
from torch.nn import Module
from torch.utils import _pytree as pytree

from .._convert import state
from .._convert.calls import arguments
from .._convert.calls.conversion import Rejected, convert_call, reject_module
from .._convert.guards import Guards
from .._errors import Error
from .call import Call
from .variant import Runtime, Variant

_MAX_VARIANTS = 32
# After so many conversions for one cause, each of which served only a few calls, converting pauses.
_MAX_SHORT_LIVED, _FEW_CALLS, _FIRST_PAUSE = 6, 4, 32
_FATAL = ("peer-lost", "timeout", "out-of-memory")


@dataclass
class _Rejection:
    form: Any
    guards: Guards
    reason: str


class _InPython(Exception):
    """With the reason. ``rejection`` is remembered once PyTorch has shown that the batch is not at fault."""

    def __init__(self, reason: str, rejection: _Rejection | None = None) -> None:
        super().__init__(reason)
        self.rejection = rejection


class Dispatcher:
    def __init__(self, runtime: Runtime, path: str) -> None:
        self._runtime, self._path = runtime, path
        self._variants: deque[Variant] = deque()  # the most recently used first
        self._rejections: deque[_Rejection] = deque(maxlen=_MAX_VARIANTS)
        self._calls = 0
        self._history: dict[str, deque[int]] = {}  # the calls that converted, by cause
        self._pauses: dict[str, tuple[int, int]] = {}  # the call that ends each, and its length

    def call(self, module: Module, args: Any, kwargs: Any) -> Any:
        try:
            if reason := self._runtime.workers.why_unavailable() or _why_not_here():
                raise _InPython(reason)
            with self._runtime.workers.lock:
                self._calls += 1
                return self._call_natively(module, args, kwargs)
        except _InPython as fallback:
            reason, rejection = str(fallback), fallback.rejection
        except Error as error:
            if error.key is not None or error.code in _FATAL:
                raise
            reason, rejection = error.message, None
        report, start = self._runtime.report, time.perf_counter()
        if report.forbids_fallback:  # a bad batch still raises what PyTorch raises
            with state.isolated(module, torch.is_grad_enabled()):
                state.copy_buffers(module)
                module.forward(*args, **kwargs)
            report.check_fallback(self._path, reason)
        output = module.forward(*args, **kwargs)
        if rejection is not None:
            self._rejections.appendleft(rejection)
        tensors = [leaf for leaf in pytree.tree_leaves((args, kwargs)) if isinstance(leaf, Tensor)]
        report.count_python(self._path, tensors, torch.is_grad_enabled())
        report.fallback(self._path, reason, time.perf_counter() - start)
        return output

    def _call_natively(self, module: Module, args: Any, kwargs: Any) -> Any:
        form = (
            type(module),
            torch.is_grad_enabled(),
            torch.get_default_dtype(),
            arguments.flatten((args, kwargs), []),
        )
        causes = []
        for rejection in self._rejections:
            if rejection.form == form:
                causes.append(next(rejection.guards.changes(), ""))
                if not causes[-1]:
                    raise _InPython(rejection.reason)
        for variant in self._variants:
            if variant.form == form:
                found = variant.match(args, kwargs)
                if not isinstance(found, str):
                    self._variants.remove(variant)
                    break
                causes.append(found)
        else:
            variant = self._convert(
                module, args, kwargs, form, causes[0] if causes else "an argument or the gradient mode"
            )
            found = variant.match(args, kwargs)
            if isinstance(found, str):
                raise _InPython(f"its conversion does not hold for {found}")
        self._variants.appendleft(variant)
        self.forget(keeping=_MAX_VARIANTS)
        return Call(variant, *found).run()

    def forget(self, keeping: int = 0) -> None:
        while len(self._variants) > keeping:
            self._variants.pop().conversion.forget_module()

    def _convert(self, module: Module, args: Any, kwargs: Any, form: Any, cause: str) -> Variant:
        reject_module(module)
        if not self._runtime.report.forbids_fallback and self._is_paused(cause):
            for rejection in self._rejections:
                if rejection.form == form:
                    raise _InPython(rejection.reason)
            raise _InPython(
                f"{cause} changes with almost every call, and each change needs a conversion; "
                "pass a changing number as a tensor, and keep sizes of images fixed"
            )
        self._runtime.report.converting(self._path, cause)
        try:
            return Variant(self._runtime, self._path, form, convert_call(module, args, kwargs))
        except Rejected as rejected:
            raise _InPython(str(rejected), _Rejection(form, rejected.guards, str(rejected))) from None

    def _is_paused(self, cause: str) -> bool:
        """Pauses double while the cause persists, so that conversions take a shrinking share of the time."""
        end, length = self._pauses.get(cause, (0, 0))
        if self._calls < end:
            return True
        history = self._history.setdefault(cause, deque(maxlen=_MAX_SHORT_LIVED))
        history.append(self._calls)
        is_frequent = len(history) == history.maxlen and self._calls - history[0] < _FEW_CALLS * len(history)
        if is_frequent or (length and self._calls < end + _FEW_CALLS):
            length = 2 * length or _FIRST_PAUSE
            self._pauses[cause] = (self._calls + length, length)
        return False


def _why_not_here() -> str:
    """The state of PyTorch in which a call has to pass through its dispatcher."""
    internal: Any = torch._C
    if torch.is_autocast_enabled("cpu"):
        return "autocast is on"
    if torch.nn.modules.module._has_any_global_hook():  # type: ignore[no-untyped-call]
        return "a hook is registered for all modules"
    if internal._len_torch_dispatch_stack() or internal._get_tracing_state() or torch.compiler.is_compiling():
        return "PyTorch traces or observes its operators"
    if internal._are_functorch_transforms_active() or torch.autograd.forward_ad._current_level >= 0:
        return "a torch.func transform or forward-mode differentiation is active"
    return ""
