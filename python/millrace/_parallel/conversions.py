"""A module's recent conversions and rejections, and the decision whether another one is worth its time."""

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, NamedTuple

import torch
from torch.nn import Module

from .._convert import lazy
from .._convert.calls import arguments, objects
from .._convert.calls.conversion import CallConversion, Rejected, convert_call, reject_module
from .._convert.calls.tracing import Surroundings
from .._convert.guards import Guards
from .._devices import device_of
from .._errors import Error
from .distributed import is_in_backward
from .invocation import OTHER_SIZE, Invocation, match
from .report import without_numbers
from .variant import Runtime, Variant

MAX_VARIANTS = 32
# After so many conversions for one cause, each of which served only a few calls, converting pauses.
_MAX_SHORT_LIVED, _FEW_CALLS, _FIRST_PAUSE = 6, 4, 32
# Sizes get more: a model may need one for each range of lengths. One that fits a single size counts more.
_MAX_FOR_SIZES, _WEIGHT_OF_FIXED_SIZE = 9, 4
# Converting a long loop over tokens takes as long as hundreds of its calls in Python.
_MANY_OPERATORS, _LONG_PAUSE = 500, 512


class _Form(NamedTuple):
    mode: Any
    arguments: arguments.Form
    orders: list[list[int]]  # of the dimensions in memory, for a block


@dataclass
class _Converted:
    form: _Form
    conversion: CallConversion
    variant: Variant
    opens_sizes: bool


@dataclass
class Rejection:
    form: _Form
    guards: Guards
    reason: str


class InPython(Exception):
    """With the reason. ``opens``: the module's submodules may run on the workers.

    ``rejection`` is remembered once PyTorch has shown that the batch is not at fault.
    """

    def __init__(self, reason: str, opens: bool = False, rejection: Rejection | None = None) -> None:
        super().__init__(reason)
        self.opens, self.rejection = opens, rejection


class Conversions:
    def __init__(self, runtime: Runtime, path: str) -> None:
        self.rejections: deque[Rejection] = deque(maxlen=MAX_VARIANTS)
        self._runtime, self._path = runtime, path
        self._converted: list[_Converted] = []  # the most recently used first
        self._first_shapes: deque[tuple[_Form, list[torch.Size]]] = deque(maxlen=MAX_VARIANTS)
        self._opens_sizes = True
        self._calls = 0
        self._history: dict[str, deque[int]] = {}  # the calls that converted, by cause
        self._pauses: dict[str, tuple[int, int]] = {}  # the call that ends each, and its length

    def find(
        self, module: Module, args: Any, kwargs: Any, around: Surroundings | None, prepare: Callable[[], None]
    ) -> Invocation:
        """Calls ``prepare`` before it converts. Raises ``InPython``."""
        if not self._calls and around is None:
            lazy.initialize_for_call(module, args, kwargs)
        self._calls += 1
        form, causes = _form_of(module, args, kwargs, around), list[str]()
        for entry in self._converted:
            if entry.form == form:
                found = match(entry.conversion, entry.variant, args, kwargs)
                if not isinstance(found, str):
                    self._converted.sort(key=lambda other, entry=entry: other is not entry)  # type: ignore[misc]
                    return found
                causes.append(found)
        if OTHER_SIZE in self._pauses and not self._converted:  # Trainer made the earlier conversions
            causes.append(OTHER_SIZE)
        causes = [*self._check_rejections(form), *causes, "an argument or the gradient mode"]
        self._check_worthwhile(module, form, causes[0])
        prepare()
        self._runtime.report.converting(self._path, causes[0], is_block=around is not None)
        first = next((shapes for other, shapes in self._first_shapes if other == form), [])
        earlier = first if OTHER_SIZE in causes and self._opens_sizes else []
        try:
            conversion = convert_call(module, args, kwargs, around, earlier, self.must_divide(module))
        except Rejected as rejected:
            raise InPython(str(rejected), True, Rejection(form, rejected.guards, str(rejected))) from None
        if OTHER_SIZE in self._history and OTHER_SIZE in causes and not conversion.is_open_for(first):
            self._history[OTHER_SIZE].extend([self._calls] * (_WEIGHT_OF_FIXED_SIZE - 1))
            self.note_fixed_size(len(conversion.trace.nodes))
        if not first:
            self._first_shapes.append((form, conversion.shapes))
        variant = Variant(self._runtime, self._path, conversion.computation, is_block=around is not None)
        found = match(conversion, variant, args, kwargs)
        if isinstance(found, str):
            raise InPython(f"its conversion does not hold for {found}")
        self._converted.insert(0, _Converted(form, conversion, variant, bool(earlier)))
        self.forget(keeping=MAX_VARIANTS)
        return found

    def note_fixed_size(self, operators: int) -> None:
        """A conversion with so many operators could not leave a changing size open."""
        if operators > _MANY_OPERATORS:
            self._pauses[OTHER_SIZE] = (self._calls + _LONG_PAUSE, _LONG_PAUSE)

    def must_divide(self, module: Module) -> bool:
        """Whether Python around divided blocks is better than a conversion that cannot divide the batch."""
        layout = self._runtime.layout
        return layout.divides and not layout.forbids_fallback and has_blocks(module)

    def keep_sizes_fixed(self) -> bool:
        """After the latest conversion's graphs have failed. Returns whether open sizes may be the cause."""
        if not self._converted or not self._converted[0].opens_sizes:
            return False
        del self._converted[0]
        self._opens_sizes = False
        return True

    def forget(self, keeping: int = 0) -> None:
        while len(self._converted) > keeping:
            self._converted.pop().conversion.forget_module()

    def _check_rejections(self, form: _Form) -> list[str]:
        """Returns what has changed since those of this form.

        A module that has never converted, and has failed twice for one reason, fails for any arguments.
        """
        causes, reasons = [], set[str]()
        has_converted = any(entry.form.mode == form.mode for entry in self._converted)
        for rejection in self.rejections:
            if rejection.form == form or (rejection.form.mode == form.mode and not has_converted):
                if change := next(rejection.guards.changes(), ""):
                    causes.append(change)
                elif rejection.form == form or without_numbers(rejection.reason) in reasons:
                    raise InPython(rejection.reason, opens=True)
                else:
                    reasons.add(without_numbers(rejection.reason))
        return causes

    def _check_worthwhile(self, module: Module, form: _Form, cause: str) -> None:
        if len({each.device for each in module.parameters()}) > 1:
            raise InPython("its parameters are on several devices")
        if self._runtime.layout.processes > 1 and device_of(module).type != "cpu":
            raise InPython("processes=N shares weights in host memory; for a process per GPU, use torchrun")
        try:
            reject_module(module)
        except Error as error:
            raise InPython(error.message, opens=all(p.is_cpu for p in module.parameters())) from None
        if not (self._runtime.report.forbids_fallback or is_in_backward()) and self._is_paused(cause):
            for rejection in self.rejections:
                if rejection.form == form or not self._converted:
                    raise InPython(rejection.reason, opens=True)
            raise InPython(
                f"{cause} changes with almost every call, and each change needs a conversion; "
                "pass a changing number as a tensor, and pad what the model loops over to a few lengths"
            )

    def _is_paused(self, cause: str) -> bool:
        """Pauses double while the cause persists, so that conversions take a shrinking share of the time."""
        end, length = self._pauses.get(cause, (0, 0))
        if self._calls < end:
            return True
        limit = _MAX_FOR_SIZES if cause == OTHER_SIZE else _MAX_SHORT_LIVED
        history = self._history.setdefault(cause, deque(maxlen=limit))
        history.append(self._calls)
        is_frequent = len(history) == history.maxlen and self._calls - history[0] < _FEW_CALLS * len(history)
        if is_frequent or (length and self._calls < end + _FEW_CALLS):
            length = 2 * length or _FIRST_PAUSE
            self._pauses[cause] = (self._calls + length, length)
        return False


def has_matrices(module: Module) -> bool:
    return any(torch.nn.parameter.is_lazy(each) or each.dim() > 1 for each in module.parameters())


def has_blocks(module: Module) -> bool:
    """Blocks on one GPU would gain nothing from a pipeline."""
    return any(map(has_matrices, module.children())) and device_of(module).type == "cpu"


def _form_of(module: Module, args: Any, kwargs: Any, around: Surroundings | None) -> _Form:
    settings = around and (objects.settings_in(around.context), around.checkpoints)
    mode = (type(module), torch.is_grad_enabled(), torch.get_default_dtype(), settings)
    try:
        form = arguments.flatten((args, kwargs), tensors := list[torch.Tensor](), [] if around else None)
        return _Form(mode, form, list(map(arguments.memory_order, tensors)) if around else [])
    except Error as error:
        # Without gradients, such a call of the model is a step of generation, which is too small to divide.
        raise InPython(error.message, opens=around is not None or torch.is_grad_enabled()) from None
