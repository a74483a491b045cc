"""A call whose own code runs in Python, around blocks that run on the workers."""

import contextlib
import contextvars
import threading
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch
from torch import Tensor, overrides

from ... import _torch
from ..._convert.calls.tracing import Surroundings
from ..._convert.ir.graph import leaves
from ..._convert.module import state
from ..calls.call import ConvertedCall
from ..calls.invocation import Invocation
from ..calls.variant import Runtime
from .chain import Chain
from .flop_counter import FlopCounter
from .recomputation import is_in_function

_PROPERTIES = "shape ndim dtype device layout requires_grad is_cpu is_cuda is_meta is_nested is_sparse"
_METADATA = {getattr(Tensor, name).__get__ for name in _PROPERTIES.split()}
_METADATA |= {Tensor.size, Tensor.dim, Tensor.numel, Tensor.__len__, Tensor.is_floating_point}


class _CallThread(threading.local):
    call: "PythonCall | None" = None


this_thread = _CallThread()


class _FirstUse(overrides.TorchFunctionMode):
    """Runs the chain before a function needs its results, or could change what it reads."""

    def __init__(self, chain: Chain) -> None:
        super().__init__()
        self._chain = chain

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        chain, kwargs = self._chain, kwargs or {}
        if chain.is_waiting and func not in _METADATA:
            tensors = [leaf for leaf in leaves([args, *kwargs.values()]) if isinstance(leaf, Tensor)]
            if any(map(chain.writes, tensors)) or (
                func is not Tensor.__getitem__ and any(map(chain.reads, tensors))
            ):
                chain.run()
        return func(*args, **kwargs)

    def set_active(self, active: bool) -> None:
        """Enters or leaves this mode, below the script's own, which may come and go at any time."""
        (self._chain.disguise if active else self._chain.reveal)()
        modes = [_torch.pop_function_mode() for _ in range(_torch.count_function_modes())]
        modes = [mode for mode in reversed(modes) if mode is not self]
        if active:
            modes.insert(sum(isinstance(mode, _torch.DeviceContext) for mode in modes[:1]), self)
        for mode in modes:
            _torch.push_function_mode(mode)


class PythonCall:
    """Collects a call's blocks into chains, which all run before it ends. ``measures`` counts its FLOPs."""

    def __init__(self, runtime: Runtime, trains: bool | None, measures: bool) -> None:
        self.runtime, self.chain = runtime, Chain(runtime, trains)
        self.takes_blocks, self.has_blocks = True, False
        self.began_in_function = is_in_function()
        self.takes_checkpointed = True  # False once a checkpoint has updates that only PyTorch can repeat
        self.context = contextvars.copy_context()
        self._trains, self._first_use = trains, _FirstUse(self.chain)
        self._counter = FlopCounter() if measures else None
        self._exits = contextlib.ExitStack()

    @property
    def python_flops(self) -> int | None:
        return self._counter.flops if self._counter else None

    def __enter__(self) -> "PythonCall":
        self._exits.enter_context(state.patched(this_thread, "call", self))
        self._exits.enter_context(torch.compiler.set_stance("force_eager"))  # compiled code reads memory
        if self._counter:
            self._exits.enter_context(self._counter)
        return self

    def __exit__(self, kind: type[BaseException] | None, *exception: object) -> None:
        self._first_use.set_active(False)
        self._exits.close()
        if kind is None or issubclass(kind, Exception):
            self.flush()

    @contextlib.contextmanager
    def suspended(self) -> Iterator[None]:
        """Turns off this call's modes, for Millrace's own work."""
        self._first_use.set_active(False)
        is_counting = self._counter is not None and _torch.get_current_dispatch_mode() is self._counter
        try:
            with _torch.pop_mode_temporarily() if is_counting else contextlib.nullcontext():
                yield
        finally:
            self._first_use.set_active(self.chain.is_waiting)

    def flush(self) -> None:
        self.chain.run()

    def run(self, invocation: Invocation, alone: Callable[[], tuple[object, ConvertedCall]]) -> object:
        """Adds a block to the chain and returns its result with placeholders, or runs it ``alone``."""
        self.has_blocks = True
        if (outputs := self.chain.add(invocation, starts=False)) is None:
            self.flush()
            outputs = self.chain.add(invocation, starts=True)
        if outputs is not None:
            return self.result(invocation, outputs)
        output, call = alone()
        self.runtime.report.count_blocks([invocation.variant.path], self._trains, invocation.flops, call.plan)
        return output

    def result(self, invocation: Invocation, outputs: Sequence[Tensor]) -> object:
        if invocation.variant.ends_chain or not self.runtime.chains.are_formed:
            self.flush()
        return invocation.result(outputs)

    def surroundings(self) -> Surroundings:
        now = sorted(contextvars.copy_context().items(), key=lambda entry: entry[0].name)
        context = [(each.name, value) for each, value in now if self.context.get(each) is not value]
        hooks = _torch.top_saved_tensors_hooks(True)
        return Surroundings(context, hooks is not None)
