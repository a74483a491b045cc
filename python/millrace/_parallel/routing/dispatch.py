"""Decides where each call of a module runs: on the workers, in Python around its blocks, or in Python."""

import contextlib
import time
import weakref
from collections.abc import Callable, Iterator
from typing import NamedTuple

import torch
from torch import Tensor
from torch.nn import Module

from ... import _torch
from ..._convert.calls.conversion import ONE_SAMPLE, UNDIVIDED
from ..._convert.capture import effects
from ..._convert.capture.checkpoints import CheckpointedUpdates
from ..._convert.module import state, threads
from ..._convert.rejection import rejecting_failures
from ..._errors import Error
from ..._remote import alignment
from ..._script.devices import device_among, device_of
from ..calls import nodes, statistics
from ..calls.call import ConvertedCall
from ..calls.invocation import Args, Invocation, Kwargs
from ..calls.placeholders import Placeholder
from ..calls.variant import Runtime, Variant, is_fatal
from ..ddp import distributed
from ..layout import elements
from ..reporting.report import FASTER_IN_PYTHON
from . import compilation, timing
from .conversions import Conversions, InPython, has_blocks, has_matrices
from .python_call import PythonCall
from .recomputation import Choice, WorkerDraws, cannot_repeat, is_in_function

_IN_FUNCTION = "an autograd.Function calls it; for checkpoints, set use_reentrant=False"
_OTHER_DRAWS = "it repeats a call's random draws, which its own conversion would order differently"
_RECOMPUTED_UPDATES = "it updates a buffer within an activation checkpoint, which must repeat that update"
_DRAWS_ON_GPU = "it draws random numbers without gradients, which a GPU's workers could not repeat with them"


class _Slower(NamedTuple):
    """Python is faster for inputs below this ``size``. With ``opens``, each block is timed by itself."""

    size: float
    opens: bool


class Dispatcher:
    """Runs the calls of one module. ``reach_blocks`` makes sure that all submodules are intercepted."""

    def __init__(self, runtime: Runtime, path: str, reach_blocks: Callable[[], None]) -> None:
        self.runtime, self.path, self._reach_blocks = runtime, path, reach_blocks
        self.conversions = Conversions(runtime, path)
        self._slower: dict[bool, _Slower] = {}  # by gradient mode
        self.small_size = 0.0  # inputs below it run wholly in Python, with and without gradients
        self._lacks_blocks = False
        # By conversion, and then by whether a checkpoint is around its call.
        self._recomputed = weakref.WeakKeyDictionary[
            Variant, dict[bool, list[statistics.Recomputed] | None]
        ]()

    def call(
        self,
        choice: Choice,
        module: Module,
        compiled: compilation.Compiled | None,
        args: Args,
        kwargs: Kwargs,
    ) -> object:
        """Runs a call that the script makes."""
        report, trains, gpus = self.runtime.report, torch.is_grad_enabled(), self.runtime.layout.gpus

        def natively() -> object:
            invocation = self._find(choice, module, args, kwargs, None)
            self._check_repeatable(module, invocation)
            with self._drawing(choice, module, invocation):
                output, call = self._run(choice, invocation)
            report.count_native(self.path, invocation.given, trains, invocation.flops, call.plan)
            return output

        if not is_in_function() and not distributed.is_in_backward():
            self.runtime.workers.before_call()
        output, fallback = self._choose(choice, module, natively)
        if fallback is None:
            return output
        if report.forbids_fallback:  # a bad batch still raises what PyTorch raises
            aligned = alignment.aligned(gpus, in_checks=True)
            with state.isolated(module, trains), effects.undone({"model": module}), aligned:
                state.copy_buffers(module)
                module.forward(*args, **kwargs)
            report.check_fallback(self.path, str(fallback))
        self.runtime.workers.before_python()
        start, tensors = time.perf_counter(), tensors_among(args, kwargs)
        # Compiled code cannot run around blocks. They take its place only if the script asks for a layout.
        keeps_compiled = compiled is not None and (self.runtime.layout.is_open or self._lacks_blocks)
        if opens := choice.keep_opening(fallback.opens and not keeps_compiled):
            self._reach_blocks()
            self.runtime.chains.start_call()
            measures = report.measures(self.path, trains)
            with PythonCall(self.runtime, trains, measures) as around, alignment.aligned(gpus):
                around.takes_checkpointed = not _may_update(module, fallback)
                output = module.forward(*args, **kwargs)
            report.count_around_blocks(self.path, tensors, trains, around.python_flops)
            self._lacks_blocks = not around.has_blocks
        else:
            compiles = not self.runtime.layout.is_placed and not choice.draws
            with alignment.aligned(gpus), _repeating_draws(choice):
                output = compilation.run_forward(module, compiled if compiles else None, args, kwargs)
            report.count_python(self.path, tensors, trains)
        self._remember(fallback)
        ran_blocks = opens and around.has_blocks
        is_uncompiled = ran_blocks and (compiled is not None or compilation.has_compiled_parts(module))
        report.fallback(self.path, str(fallback), time.perf_counter() - start, ran_blocks, is_uncompiled)
        return self.runtime.workers.ordinary(output, tensors)

    def call_block(
        self, choice: Choice, around: PythonCall, module: Module, args: Args, kwargs: Kwargs
    ) -> object:
        """Runs a call that a module makes from Python."""
        with around.suspended():
            output, fallback = self._choose(
                choice, module, lambda: self._block(choice, around, module, args, kwargs)
            )
            if fallback is None:
                return output
            is_checkpointed = choice.is_checkpointed or str(fallback) == _RECOMPUTED_UPDATES
            may_update = _may_update(module, fallback)
            around.takes_checkpointed &= not (may_update and is_checkpointed)
            is_heavy = has_matrices(module)
            opens = choice.keep_opening(fallback.opens and self.runtime.workers.may_open(self.path, module))
            # While blocks wait, PyTorch's encoder would not take its path for padded batches.
            if isinstance(module, torch.nn.TransformerEncoder) or (is_heavy and not opens) or choice.draws:
                around.flush()
        with (
            state.patched(around, "takes_blocks", opens),
            state.patched(around, "takes_checkpointed", False) if may_update else contextlib.nullcontext(),
            alignment.aligned(self.runtime.layout.gpus),
            _repeating_draws(choice),
        ):
            output = module.forward(*args, **kwargs)
        self._remember(fallback)
        if is_heavy and str(fallback):
            self.runtime.report.note_fallback(self.path, str(fallback))
        return output

    def _choose(
        self, choice: Choice, module: Module, natively: Callable[[], object]
    ) -> tuple[object, InPython | None]:
        if self.runtime.mismatch and not choice.is_repeated and choice.fallback is None:
            choice.fallback = InPython(self.runtime.mismatch)
        if choice.fallback is not None:
            return None, choice.fallback
        output, fallback = self._attempt(module, natively)
        if fallback is not None and choice.is_repeated:
            raise cannot_repeat(str(fallback))
        if fallback is not None and choice.draws:  # blocks would draw from seeds of their own
            fallback.opens = False
        choice.fallback = fallback
        return output, fallback

    def _attempt(self, module: Module, natively: Callable[[], object]) -> tuple[object, InPython | None]:
        try:
            if reason := self.runtime.workers.why_unavailable() or _why_not_here():
                raise InPython(reason)
            with self.runtime.workers.lock, alignment.suspended():
                return natively(), None
        except InPython as fallback:
            reason, opens, rejection = str(fallback), fallback.opens, fallback.rejection
        except Error as error:
            if is_fatal(error):
                raise
            if error.code == "unsupported" and self.conversions.keep_sizes_fixed():
                return self._attempt(module, natively)
            reason, opens, rejection = error.message, error.code == "unsupported", None
        opens = opens and has_blocks(module, self.runtime.layout)
        return None, InPython(reason, opens, rejection)  # holds no traceback

    def _remember(self, fallback: InPython) -> None:
        if fallback.rejection is not None:
            self.conversions.rejections.appendleft(fallback.rejection)
            fallback.rejection = None

    def _block(
        self, choice: Choice, around: PythonCall, module: Module, args: Args, kwargs: Kwargs
    ) -> object:
        if is_in_function() and not around.began_in_function:
            return self._reentrant_block(choice, around, module, args, kwargs)
        if choice.is_checkpointed and not around.takes_checkpointed:
            raise InPython(_RECOMPUTED_UPDATES)
        follows = any(isinstance(tensor, Placeholder) for tensor in tensors_among(args, kwargs))
        follows = follows and not around.surroundings().checkpoints
        may_update = choice.is_checkpointed and _has_other_buffers(module)  # only a conversion can tell
        if not (follows or has_matrices(module) or self._is_placed_dropout(module) or may_update):
            raise InPython("")
        invocation = self._find(choice, module, args, kwargs, around)
        if may_update:
            self._statistics(choice, invocation)
        self._check_repeatable(module, invocation)
        with self._drawing(choice, module, invocation):
            if invocation.flops or self._is_placed_dropout(module):
                return around.run(invocation, lambda: self._run(choice, invocation))
            # An activation, a norm or a lookup is not worth a call, but must not end a chain.
            if follows and (outputs := around.chain.add(invocation, starts=False)) is not None:
                return around.result(invocation, outputs)
            raise InPython("")

    def _statistics(self, choice: Choice, invocation: Invocation) -> list[statistics.Recomputed]:
        """Returns the batch norms that checkpoints update again. Raises ``InPython`` for any other update."""
        conversion, variant = invocation.conversion, invocation.variant
        if not conversion.trace.updates or not conversion.records_gradients:
            return []
        known = self._recomputed.setdefault(variant, {})
        if (is_within := choice.is_checkpointed) not in known:
            around = [CheckpointedUpdates(list(conversion.trace.updates), set())] if is_within else []
            known[is_within] = statistics.recomputed_statistics(
                variant, conversion.structure.recomputed + around
            )
        if (found := known[is_within]) is None:
            if choice.draws and conversion.structure.recomputed:  # see ``WorkerDraws.in_python``
                raise cannot_repeat(_RECOMPUTED_UPDATES)
            raise InPython(_RECOMPUTED_UPDATES, opens=True)
        variant.runs_at_once |= bool(found)
        return found

    def _run(self, choice: Choice, invocation: Invocation) -> tuple[object, ConvertedCall]:
        """Runs a call by itself on the workers."""
        if not (recomputed := self._statistics(choice, invocation)):
            return invocation.run()
        if choice.is_checkpointed:
            output, call = invocation.run()
            nodes.before_backward[call] = statistics.Recomputation()
            return output, call
        updates = statistics.SecondUpdates(invocation.variant, recomputed, invocation.tensors())
        output, call = invocation.run()
        updates.note_first()
        nodes.before_backward[call] = updates
        return output, call

    @contextlib.contextmanager
    def _drawing(self, choice: Choice, module: Module, invocation: Invocation) -> Iterator[None]:
        """Surrounds a run on the workers, and notes its draws. A failure leaves the generator as it was."""
        if not (trace := invocation.conversion.trace).draws:
            yield
            return
        draws = WorkerDraws(trace.batch_dims, invocation.symbols["B"], self._is_on_gpu(module))
        if choice.draws and not choice.draws.agree_with(draws):
            raise InPython(_OTHER_DRAWS)
        before = torch.get_rng_state()
        try:
            yield
        except (Error, InPython):
            torch.set_rng_state(before)
            raise
        choice.draws = draws

    def _is_on_gpu(self, module: Module) -> bool:
        return self.runtime.workers.has_gpus or device_of(module).type != "cpu"

    def _check_repeatable(self, module: Module, invocation: Invocation) -> None:
        """Dropout on a GPU depends on the microbatches, which differ in a pass with gradients."""
        is_first_pass = invocation.conversion.trace.draws and not torch.is_grad_enabled()
        if is_first_pass and self._is_on_gpu(module) and any(each.training for each in module.modules()):
            raise InPython(_DRAWS_ON_GPU)

    def _is_placed_dropout(self, module: Module) -> bool:
        """Such a module always runs on the workers, so that its draws do not depend on checkpoints."""
        is_dropout = isinstance(module, torch.nn.Dropout) and module.training and module.p > 0
        return is_dropout and self.runtime.layout.is_placed

    def _reentrant_block(
        self, choice: Choice, around: PythonCall, module: Module, args: Args, kwargs: Kwargs
    ) -> object:
        """Runs the first pass of a placed block that draws on the workers, as without a checkpoint.

        Any other block stays in Python, where its activations need not return to the script.
        """
        if not self.runtime.layout.is_placed and not choice.draws:
            raise InPython(_IN_FUNCTION)
        if not has_matrices(module) and not self._is_placed_dropout(module):
            raise InPython("")
        around.flush()
        invocation = self._find(choice, module, args, kwargs, around)
        if not invocation.conversion.trace.draws:
            raise InPython(_IN_FUNCTION)
        with torch.enable_grad(), _torch.set_fwd_grad_enabled(True):  # the second pass must convert too
            self._find(choice, module, args, kwargs, around)
        with self._drawing(choice, module, invocation):
            output = around.run(invocation, invocation.run)
        around.flush()
        return output

    def _find(
        self, choice: Choice, module: Module, args: Args, kwargs: Kwargs, around: PythonCall | None
    ) -> Invocation:
        """Returns a converted call. Raises ``InPython`` if the layout cannot use it, or Python is faster."""
        layout, trains = self.runtime.layout, torch.is_grad_enabled()
        given = tensors_among(args, kwargs)
        if not layout.gpus and (device := device_among(given)).type != "cpu" and device != device_of(module):
            raise InPython(f"an argument is on {device}, and its weights are not")
        size = elements(given)
        has_choice = layout.is_open and not choice.is_repeated and not choice.draws
        if has_choice and size < self.small_size:
            raise InPython(FASTER_IN_PYTHON)
        if has_choice and (slower := self._slower.get(trains)) and size < slower.size:
            raise InPython(FASTER_IN_PYTHON, slower.opens)
        flush = around.flush if around else lambda: None
        invocation = self.conversions.find(
            module, args, kwargs, around.surroundings() if around else None, flush
        )
        variant = invocation.variant
        self._statistics(choice, invocation)
        if not is_in_function() and not distributed.is_in_backward():
            self._repeat_check(module, invocation)
        if layout.forbids_fallback or (around and not invocation.flops):
            return invocation
        if variant.why_undivided is None:
            flush()
            variant.check_division(invocation.inputs(), invocation.tensors(), invocation.symbols)
        if variant.why_undivided not in ("", ONE_SAMPLE) and self.conversions.must_divide(module):
            raise InPython(f"{UNDIVIDED}: {variant.why_undivided}", opens=True)
        calls = self.conversions.cache.calls
        variant.skips_profile = has_choice and timing.starts_at_once(module, invocation, calls)
        if has_choice and not variant.is_faster and timing.is_due(invocation, calls):
            flush()
            with rejecting_failures():
                variant.is_faster = timing.workers_are_faster(module, invocation)
            if not variant.is_faster:
                opens = timing.may_win_by_blocks(invocation)
                self._slower[trains] = _Slower(size * timing.valid_growth(invocation), opens)
                if trains and timing.is_small(invocation):
                    self.small_size = self._slower[trains].size
                raise InPython(FASTER_IN_PYTHON, opens)
        return invocation

    def _repeat_check(self, module: Module, invocation: Invocation) -> None:
        """Compares the trace with the module again, if that is due."""
        conversion = invocation.conversion
        if at := conversion.repeats.count_call(
            invocation.symbols, lambda: self.runtime.cpu_share(device_of(module))
        ):
            given = list(map(_with_values, invocation.given))
            self.runtime.repeat_check(
                self.path, lambda: conversion.repeat_check(module, given, invocation.objects, at)
            )


def _repeating_draws(choice: Choice) -> contextlib.AbstractContextManager[None]:
    """Surrounds a call in Python, which may repeat one that drew on the workers."""
    return choice.draws.in_python(str(choice.fallback)) if choice.draws else contextlib.nullcontext()


def _has_other_buffers(module: Module) -> bool:
    """Batch norm does not count, because it makes a checkpoint repeat it."""
    return bool(_torch.buffers(module)) and not isinstance(module, _torch.BatchNorm)


def _may_update(module: Module, fallback: InPython) -> bool:
    """Whether a module that runs in Python may update a buffer within a checkpoint."""
    return str(fallback) == _RECOMPUTED_UPDATES or (bool(str(fallback)) and _has_other_buffers(module))


def _with_values(tensor: Tensor) -> Tensor:
    """Replaces the result of a waiting block by random values, so that its chain need not end here."""
    if not isinstance(tensor, Placeholder):
        return tensor
    values = torch.rand(tensor.shape, generator=torch.Generator().manual_seed(0), device="cpu")
    return values.to(tensor.dtype).requires_grad_(tensor.requires_grad)


def tensors_among(args: Args, kwargs: Kwargs) -> list[Tensor]:
    tensors: list[Tensor] = []
    for part in (*args, *kwargs.values()):
        if isinstance(part, Tensor):  # the usual case, and much faster
            tensors.append(part)
        elif part is not None:
            tensors += [leaf for leaf in _torch.tree_leaves(part) if isinstance(leaf, Tensor)]
    return tensors


def _why_not_here() -> str:
    """Returns why PyTorch's present state keeps a call from the workers, or an empty string."""
    if threads.has_global_hooks():
        return "a hook is registered for all modules"
    if _torch.count_dispatch_modes() or _torch.get_tracing_state() or torch.compiler.is_compiling():
        return "PyTorch traces or observes its operators"
    if _torch.are_functorch_transforms_active() or _torch.is_in_forward_ad():
        return "a torch.func transform or forward-mode differentiation is active"
    return ""
