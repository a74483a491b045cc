"""Times a block or a call on the workers and in Python, for a model without a given layout."""

from collections.abc import Callable
from dataclasses import replace

import torch
from torch.nn import Module

from ... import _native
from ..._convert import cache
from ..._convert.calls import arguments, checks, tracing
from ..._convert.calls.graphs import bytes_at
from ..._convert.check.repeats import activation_bytes
from ..._convert.driver import converting
from ..._convert.ir import half, sizes
from ..._convert.module import state
from ..._script.devices import device_of, idle_time
from .. import world
from ..calls.call import ConvertedCall, Values
from ..calls.invocation import Invocation

# Timing takes up to eight steps. A call with this many forward FLOPs is first screened, usually in under two.
_LARGE_FLOPS = 2e10
_SCREENING_MARGIN = 1.1  # half of a batch overstates Python's time, most of all in a first step
_SMALL_FLOPS = 2e9  # below it, neither the time nor the memory of a step in Python matters
_GPU_BYTES = 256 << 20
_MAX_ROUNDS = 2
_CLEAR_RATIO = 1.25
# Below this, a call gains less than it costs, unless it has many operators. Under the fixed costs of tests,
# all larger calls are faster on the workers.
_BREAK_EVEN_FLOPS = 1e8
_MANY_OPERATORS = 20
_BLOCK_MARGIN = 1.05  # a block also pays for the cores changing hands


def is_due(invocation: Invocation, calls: int) -> bool:
    """Whether to time this call, which is the module's ``calls``-th. Every run switches at the same one.

    A model that is not small is timed in its second call, so that the first ends sooner.
    """
    return invocation.variant.is_block or invocation.flops < _SMALL_FLOPS or calls >= 2


def is_small(invocation: Invocation) -> bool:
    """Whether this is a whole call in which Millrace's fixed costs matter."""
    return not invocation.variant.is_block and invocation.flops < _SMALL_FLOPS


def may_win_by_blocks(invocation: Invocation) -> bool:
    """Whether a model that is faster in Python is large enough to convert and time each of its blocks."""
    return not invocation.variant.is_block and invocation.flops >= _LARGE_FLOPS


def starts_at_once(module: Module, invocation: Invocation, calls: int) -> bool:
    """Whether this is a first call that runs before any layout is profiled, on one worker."""
    is_first = calls == 1 and not is_due(invocation, calls)
    return is_first and device_of(module).type == "cpu" and _fits_python(module, invocation)


def valid_growth(invocation: Invocation) -> float:
    """Returns the factor by which the input may grow until a choice of Python is checked again."""
    return 4 if invocation.variant.is_block or invocation.flops < _SMALL_FLOPS else 1.25


def _fits_python(module: Module, invocation: Invocation) -> bool:
    """Whether all activations and gradients take at most half of the free memory, or little of a GPU's."""
    trace = invocation.conversion.trace
    trained = sum(bytes_at(trace.sources[name], {}) for name in invocation.variant.computation.trained)
    needed = trained + activation_bytes(trace, invocation.symbols)
    free = _native.free_memory_bytes() / max(1, world.size())
    return needed <= (free / 2 if device_of(module).type == "cpu" else _GPU_BYTES)


def _is_tiny(invocation: Invocation) -> bool:
    """Whether the workers cannot win. One stall of PyTorch's threads would outlast all of its timing."""
    operators = [node.name for node in invocation.conversion.trace.nodes if not node.op.is_view]
    return (
        invocation.flops < _BREAK_EVEN_FLOPS and len(operators) < _MANY_OPERATORS and "rnn" not in operators
    )


def workers_are_faster(module: Module, invocation: Invocation) -> bool:
    """Times both sides once. They draw different random numbers, so a repeated run uses the cache."""
    variant = invocation.variant
    if variant.computation.checkpoints:  # Python would be timed without them, and might run out of memory
        return True
    if not variant.is_block and invocation.flops >= _SMALL_FLOPS:
        # Without instructions for 16 bits, a step in Python can take many times as long.
        is_narrow = half.compute_dtype(invocation.conversion.trace) and device_of(module).type == "cpu"
        if is_narrow or not _fits_python(module, invocation):
            return True
    if _is_tiny(invocation) and device_of(module).type == "cpu":
        return False
    machine: list[object] = [_native.share_of_cores([]), torch.get_num_threads(), _native.uses_fixed_costs()]
    if (device := device_of(module)).type == "cuda":
        machine.append(torch.cuda.get_device_name(device))
    key = cache.entry_of(variant.computation.key, [variant.is_block, invocation.flops.bit_length(), machine])
    if (stored := cache.load(key)) is None:
        try:
            stored = {"speedup": _speedup(module, invocation)}
        except torch.OutOfMemoryError:
            return True
        cache.store(key, stored)
    return bool(stored["speedup"] >= (_BLOCK_MARGIN if variant.is_block else 1))


def _first_half(invocation: Invocation) -> Invocation:
    """Returns the call on half of its samples, or the whole call if those cannot run by themselves."""
    conversion, samples = invocation.conversion, invocation.symbols["B"] // 2
    symbols = invocation.symbols | {"B": samples}
    if invocation.variant.why_undivided or not samples or not sizes.holds(conversion.trace.guards, symbols):
        return invocation
    pairs = zip(invocation.given, conversion.batch_dims, strict=True)
    given = [tensor.narrow(at.dim, 0, samples * at.rows) if at else tensor for tensor, at in pairs]
    return replace(invocation, given=given, symbols=symbols)


def _speedup(module: Module, invocation: Invocation) -> float:
    conversion, variant, tensors = invocation.conversion, invocation.variant, invocation.tensors()
    device = device_of(module)

    def converted(own: Invocation) -> ConvertedCall:
        return ConvertedCall(variant, own.inputs(), tensors, own.symbols, 0)

    def on_workers(own: Invocation) -> Values:
        """Also pays for the guards and for finding the weights, as each real call does."""
        conversion.change()
        own.tensors()
        return converted(own).run(dict)

    def in_python(own: Invocation) -> Values:
        integers = conversion.integers.read_from(own.given)
        given = arguments.unflatten(conversion.form, own.given, own.objects, integers)
        for (holder, name), value in zip(conversion.carried, given[2], strict=True):
            holder[name] = value
        return tracing.run_eagerly(module, given, own.objects, conversion.trace)

    def seconds(forward: Callable[[Invocation], Values], call: Invocation = invocation) -> float:
        with (
            state.isolated(module, conversion.records_gradients),  # turns multithreading on
            # A GPU's autograd thread would wait for the workers' lock, which this thread holds.
            torch.autograd.set_multithreading_enabled(False),
        ):
            state.copy_buffers(module)
            given = [tensor.detach().clone().requires_grad_(tensor.requires_grad) for tensor in call.given]
            leaves = [t for t in (*given, *tensors.values()) if t.requires_grad and t.is_leaf]
            start = idle_time(device)
            outputs = forward(replace(call, given=given))
            # In Python the model may return only views of a seeded output.
            seeded = variant.seeded if variant.seeded <= outputs.keys() else outputs
            if leaves and (roots := [outputs[value] for value in seeded if outputs[value].requires_grad]):
                torch.autograd.grad(roots, leaves, list(map(torch.ones_like, roots)), allow_unused=True)
            return idle_time(device) - start

    def turn(forward: Callable[[Invocation], Values]) -> list[float]:
        """The sides keep their freed memory apart, so together they would need that of both."""
        _native.return_freed_memory()
        # The first step plans, and allocates memory.
        return [seconds(forward) for _ in range(1 if _native.uses_fixed_costs() else 2)]

    def screened() -> float | None:
        """Returns the speedup if one step in Python and up to two on the workers show a clear one.

        Python's step has half of the activations and comes first, so it does not raise the peak of memory.
        """
        part = _first_half(invocation)
        _native.return_freed_memory()
        try:
            in_python_s = seconds(in_python, part) * invocation.symbols["B"] / part.symbols["B"]
        except Exception:  # the module may reject half of a batch, as batch norm does a single sample
            return None
        _native.return_freed_memory()
        converted(invocation).plan_ahead()
        for _ in range(2):  # the first step also allocates memory
            if (speedup := in_python_s / seconds(on_workers)) >= _SCREENING_MARGIN:
                return speedup
        return None

    ours, theirs = [], []
    with (
        converting(),
        checks.without_hooks(tensors.values()),
        state.patched(variant, "is_guessing", False),
    ):
        if invocation.flops >= _LARGE_FLOPS and (estimate := screened()):
            return estimate
        for _ in range(_MAX_ROUNDS):
            theirs += turn(in_python)
            ours += turn(on_workers)
            if _native.uses_fixed_costs():
                return invocation.flops / _BREAK_EVEN_FLOPS
            # A choice of Python is cached, so one stalled step of the workers must not decide it.
            if min(theirs) / min(ours) >= _CLEAR_RATIO:
                break
    _native.return_freed_memory()  # of the side that will not run again
    return min(theirs) / min(ours)
