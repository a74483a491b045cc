"""A module's recent conversions and rejections, and which of them holds for a call."""

import functools
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field

import torch
from torch.nn import Module

from ..._convert.calls import arguments, objects
from ..._convert.calls.conversion import CallConversion
from ..._convert.calls.integer_arguments import can_be_size
from ..._convert.calls.search import Rejected, convert_call, reject_module
from ..._convert.calls.tracing import Surroundings
from ..._convert.capture import budget
from ..._convert.conversion_cache import MAX_CONVERSIONS, OTHER_ARGUMENTS, OTHER_SIZE, ConversionCache
from ..._convert.module import autocast, lazy
from ..._convert.module.guards import Guards
from ..._convert.rejection import is_installed_module, without_advice
from ..._errors import Error
from ..._script.devices import device_of
from ..calls.invocation import Args, Invocation, Kwargs, match
from ..calls.variant import Runtime, Variant
from ..ddp.distributed import is_in_backward
from ..layout import Layout
from ..reporting.report import TOO_SLOW_TO_CONVERT, without_numbers
from . import changing_arguments

_CALLS_PER_BUDGET = 1024  # after so many calls in Python, a conversion may take twice as long
_FEW_CORES = 2  # one worker with a thread on each is about as fast as replicas


@dataclass
class _Form:
    mode: tuple[object, ...]  # the module's class and the gradient mode, then other settings
    arguments: arguments.Form
    # Each conversion decides which of these it accepts.
    integers: list[int] = field(compare=False)
    shapes: list[torch.Size] = field(compare=False)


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

    def is_for(self, form: _Form) -> bool:
        return self.form == form and self.form.integers == form.integers


class InPython(Exception):
    """Sends a call to Python, and gives the reason. With ``opens``, submodules may still use the workers.

    ``rejection`` is remembered once PyTorch has shown that the batch is not at fault.
    """

    def __init__(self, reason: str, opens: bool = False, rejection: Rejection | None = None) -> None:
        super().__init__(reason)
        self.opens, self.rejection = opens, rejection


class Conversions:
    def __init__(self, runtime: Runtime, path: str) -> None:
        self.rejections: deque[Rejection] = deque(maxlen=MAX_CONVERSIONS)
        self._runtime, self._path = runtime, path
        self.cache = ConversionCache[_Converted](lambda entry: entry.conversion.forget_module())
        self._first_shapes: deque[tuple[_Form, list[torch.Size]]] = deque(maxlen=MAX_CONVERSIONS)
        self._opens_sizes = True
        self._fixed_integers: list[tuple[_Form, int]] = []  # those that could not be sizes
        self._over_budget: dict[
            object, int
        ] = {}  # the call at which to try again, by class and gradient mode

    def find(
        self,
        module: Module,
        args: Args,
        kwargs: Kwargs,
        around: Surroundings | None,
        prepare: Callable[[], None],
    ) -> Invocation:
        """Finds or makes a conversion for the call, or raises ``InPython``. ``prepare`` precedes making."""
        if not self.cache.calls and around is None:
            lazy.initialize_for_call(module, args, kwargs)
        self.cache.calls += 1
        form, causes = _form_of(module, args, kwargs, around), list[str]()
        for entry in self.cache:
            if entry.form == form:
                if not is_in_backward() and (reason := entry.variant.take_python_call()):
                    raise InPython(reason)
                found = match(entry.conversion, entry.variant, args, kwargs)
                if not isinstance(found, str):
                    self.cache.use(entry)
                    return found
                if found != OTHER_ARGUMENTS:
                    causes.append(found)
        if self.cache.is_paused(OTHER_SIZE) and not self.cache:  # Trainer made the earlier conversions
            causes.append(OTHER_SIZE)
        causes = [*self._check_rejections(form), *causes, OTHER_ARGUMENTS]
        self._check_worthwhile(module, form, causes[0])
        prepare()
        self._runtime.workers.before_conversion()
        self._runtime.report.converting(self._path, causes[0], is_block=around is not None)
        first = next((shapes for other, shapes in self._first_shapes if other == form), [])
        earlier = first if OTHER_SIZE in causes and self._opens_sizes else []
        convert = functools.partial(
            convert_call,
            module,
            args,
            kwargs,
            around,
            earlier,
            self.must_divide(module),
            self._runtime.workers.as_placed,
        )
        try:
            with budget.limited(self._budget()):
                conversion = self._convert(form, convert)
        except Rejected as rejected:
            reason = _for_script(module, str(rejected))
            raise InPython(reason, True, Rejection(form, rejected.guards, reason)) from None
        except budget.OverBudget:
            self._over_budget[form.mode[:2]] = max(2 * self.cache.calls, _CALLS_PER_BUDGET)
            raise InPython(TOO_SLOW_TO_CONVERT) from None
        if conversion.attempt is not None:
            self._runtime.report.warn_once(self._path, conversion.attempt.note(conversion.trace))
        if causes[0] == OTHER_SIZE and not conversion.is_open_for(first):
            self.cache.count_fixed_size(len(conversion.trace.nodes))
        if not first:
            self._first_shapes.append((form, conversion.shapes))
        variant = Variant(self._runtime, self._path, conversion.computation, is_block=around is not None)
        found = match(conversion, variant, args, kwargs)
        if isinstance(found, str):
            raise InPython(f"its conversion does not hold for {found}")
        self.cache.use(_Converted(form, conversion, variant, bool(earlier or conversion.integers.sizes)))
        return found

    def _convert(self, form: _Form, convert: Callable[[set[int]], CallConversion]) -> CallConversion:
        """Converts with symbolic sizes for the integer arguments that have changed, where that works."""
        sized = {
            index
            for entry in self.cache
            if entry.form == form and self._opens_sizes
            for index, (old, new) in enumerate(zip(entry.form.integers, form.integers, strict=True))
            if old != new and can_be_size(new) and index not in entry.conversion.integers.unread
        }
        while sized := {index for index in sized if (form, index) not in self._fixed_integers}:
            try:
                conversion = convert(sized)
            except Rejected:
                fixed = sized
            else:
                if not (fixed := conversion.fixed_integers()):
                    return conversion
            self._fixed_integers += [(form, index) for index in fixed]
        return convert(set())

    def _budget(self) -> float | None:
        """Returns the scale of the conversion's budget, or None if the script has asked for the workers."""
        layout = self._runtime.layout
        is_optional = layout.is_open and not layout.forbids_fallback and not is_in_backward()
        return 1 + self.cache.calls / _CALLS_PER_BUDGET if is_optional else None

    def must_divide(self, module: Module) -> bool:
        """Whether Python around divided blocks is better than a conversion that cannot divide the batch."""
        layout = self._runtime.layout
        if layout.is_open and layout.workers <= _FEW_CORES:
            return False
        return layout.divides and not layout.forbids_fallback and has_blocks(module, layout)

    def keep_sizes_fixed(self) -> bool:
        """Drops the latest conversion if open sizes may have made it fail, and returns whether it did."""
        latest = next(iter(self.cache), None)
        if latest is None or not latest.opens_sizes:
            return False
        self.cache.drop(latest)
        self._opens_sizes = False
        return True

    def _check_rejections(self, form: _Form) -> list[str]:
        """Raises ``InPython`` if an earlier rejection still holds, or else returns what has changed since.

        A module that has never converted, and has failed twice for one reason, fails for any arguments.
        """
        causes, reasons = [], set[str]()
        has_converted = any(entry.form.mode == form.mode for entry in self.cache)
        for rejection in self.rejections:
            if rejection.is_for(form) or (rejection.form.mode == form.mode and not has_converted):
                if change := next(rejection.guards.changes(), ""):
                    causes.append(change)
                elif rejection.is_for(form) or without_numbers(rejection.reason) in reasons:
                    raise InPython(rejection.reason, opens=True)
                else:
                    reasons.add(without_numbers(rejection.reason))
        return causes

    def _check_worthwhile(self, module: Module, form: _Form, cause: str) -> None:
        if self.cache.calls < self._over_budget.get(form.mode[:2], 0):
            raise InPython(TOO_SLOW_TO_CONVERT)
        layout = self._runtime.layout
        if not layout.gpus and len({each.device for each in module.parameters()}) > 1:
            raise InPython(
                'its parameters are on several devices; for a pipeline, pass devices="map" or "all"'
            )
        if layout.processes > 1 and device_of(module).type != "cpu":
            raise InPython("processes=N shares weights in host memory; for a process per GPU, use torchrun")
        try:
            reject_module(module)
        except Error as error:
            opens = layout.is_placed or all(p.is_cpu for p in module.parameters())
            raise InPython(error.message, opens) from None
        if self._runtime.report.forbids_fallback or is_in_backward():
            return
        if not self.cache.is_paused(cause):
            self.cache.count_conversion(cause)
            return
        for rejection in self.rejections:
            if rejection.is_for(form) or not self.cache:
                raise InPython(rejection.reason, opens=True)
        raise InPython(self._describe_pause(module, form, cause))

    def _describe_pause(self, module: Module, form: _Form, cause: str) -> str:
        """Says what keeps changing, and how the script can avoid that."""
        text = "{} changes with almost every call, and each change needs a conversion; {}"
        if cause not in (OTHER_SIZE, OTHER_ARGUMENTS):
            return _for_script(module, text.format(cause, "keep a changing number in a tensor"))
        alike = [entry for entry in self.cache if entry.form.mode == form.mode]
        for entry in sorted(alike, key=lambda entry: entry.form != form):
            if cause == OTHER_SIZE and entry.form == form:
                change = changing_arguments.size(module, entry.conversion, form.integers, form.shapes)
            else:
                change = changing_arguments.value(module, entry.conversion, form.arguments, form.integers)
            if change:
                return text.format(*change)
        return text.format(
            cause, "pad the inputs to a few lengths" if cause == OTHER_SIZE else "vary it less"
        )


def _for_script(module: Module, reason: str) -> str:
    """Leaves out advice to rewrite a library's code."""
    return without_advice(reason) if is_installed_module(module) and "; set " not in reason else reason


def has_matrices(module: Module) -> bool:
    return any(torch.nn.parameter.is_lazy(each) or each.dim() > 1 for each in module.parameters())


def has_blocks(module: Module, layout: Layout) -> bool:
    """Whether submodules are worth running on the workers. On one GPU, a pipeline would gain nothing."""
    return any(map(has_matrices, module.children())) and (layout.is_placed or device_of(module).type == "cpu")


def _form_of(module: Module, args: Args, kwargs: Kwargs, around: Surroundings | None) -> _Form:
    settings = around and (objects.settings_in(around.context), around.checkpoints)
    mode = (type(module), torch.is_grad_enabled(), torch.get_default_dtype(), autocast.settings(), settings)
    try:
        tensors, integers = list[torch.Tensor](), list[int]()
        form = arguments.flatten((args, kwargs), tensors, [] if around else None, integers)
        return _Form(mode, form, integers, [each.shape for each in tensors])
    except Error as error:
        # Without gradients, such a call of the model is a step of generation, which is too small to divide.
        opens = around is not None or torch.is_grad_enabled()
        raise InPython(_for_script(module, error.message), opens) from None
