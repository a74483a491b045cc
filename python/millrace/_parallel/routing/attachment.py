"""Intercepts the calls of a module, through the attribute that ``Module.compile`` uses."""

import contextlib
import dis
import functools
import os
import sys
import threading
import types
import weakref
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch.nn import Module

from ... import _torch
from ..._convert.module import state, threads
from ..._remote import alignment
from ..._remote.cluster import Cluster
from .. import world
from ..calls.invocation import Args, Kwargs
from ..calls.variant import Runtime
from ..ddp import distributed
from ..layout import Layout, elements
from ..reporting.report import Report
from ..reporting.report_file import update_report_file
from ..workers.base import Workers
from ..workers.threads import ThreadWorkers
from . import compilation, python_call
from .dispatch import Dispatcher, tensors_among
from .recomputation import Choice, Choices, DrawHistory, Role, is_in_function, may_be_repeated

_AS_IT_IS = object()  # stands for the result of a call that is left to PyTorch
_RULE_NOTE = (
    "each process has its own weights, and rule {} exchanges them in optimizer.step; millrace.release(model) "
    "gives all the agreed weights, and the optimizer's state dict has the rule's state"
)


class _ModelThread(threading.local):
    is_inside = False  # whether this thread is in a call of the model
    is_direct = False  # whether that call is a small one, which has skipped the dispatcher


def _workers_for(model: Module, layout: Layout, cluster: Cluster | None, report: Report) -> Workers:
    """Imports only the kind that the run uses."""
    if cluster is not None:
        from ..workers.placed import PlacedWorkers

        return PlacedWorkers(layout, model, cluster, report)
    if layout.processes > 1:
        from ..workers.processes import ProcessWorkers

        return ProcessWorkers(layout, model)
    return ThreadWorkers(layout, model)


class Attachment:
    """All that ``parallelize`` adds. It refers to modules weakly, so dropping the model ends the workers.

    Direct submodules are intercepted too, for loops that call those, as a ``training_step`` often does.
    Deeper ones are intercepted once a call has to run in Python around them.
    """

    def __init__(self, model: Module, layout: Layout, verbose: bool, cluster: Cluster | None = None) -> None:
        self.model = weakref.ref(model)
        self.thread, self.draws = _ModelThread(), DrawHistory(layout.gpus)
        self.compiler: Callable[[compilation.Compiled], compilation.Compiled] | None = None  # the script's
        self.replica = distributed.connect(model, layout)
        is_verbose = verbose and world.rank() == 0
        self.report = Report(
            type(model).__name__, layout.forbids_fallback, is_verbose, 1 if layout.rule_keys else world.size()
        )
        self.report.say_copies()
        if rule := layout.rule_keys.get("rule"):
            self.report.note(_RULE_NOTE.format(rule))
        self._workers = _workers_for(model, layout, cluster, self.report)
        self._close = weakref.finalize(
            model, _end, self._workers, weakref.ref(self), self.report, os.getpid()
        )
        self.runtime = Runtime(layout, self._workers, self.report)
        self.interceptors = [
            _Interceptor(self, module, path, is_entry=True)
            for path, module in [("", model), *_called_parts(model, "")]
            if not path or vars(module).get(_torch.COMPILED_CALL) is None
        ]
        # Any of them may be the first to run in Python, as when a checkpoint repeats it.
        if layout.gpus or self._workers.streams:
            self.reach_blocks()

    @property
    def dispatcher(self) -> Dispatcher:
        """The dispatcher of the model itself, as opposed to those of its submodules."""
        return self.interceptors[0].dispatcher

    def reach_blocks(self) -> None:
        if (model := self.model()) is not None:
            for path, module in model.named_modules():
                is_taken = isinstance(vars(module).get(_torch.COMPILED_CALL), _Interceptor)
                if not is_taken and type(module).forward is not Module.forward:
                    self.interceptors.append(_Interceptor(self, module, path, is_entry=False))

    def remove(self) -> None:
        if self.replica is not None:
            self.replica.finish()
        self._workers.return_weights()
        self.report.is_called = True  # a released model needs no warning that it was never called
        self._close()


def _end(workers: Workers, reference: "weakref.ref[Attachment]", report: Report, process: int) -> None:
    workers.close()
    update_report_file(report, is_last=True)
    if attachment := reference():
        if attachment.replica is not None:
            attachment.replica.remove()
        attachment.runtime.chains.variants.clear()
        while attachment.interceptors:
            attachment.interceptors.pop().remove()
    if os.getpid() == process and not hasattr(sys, "last_value"):  # a script that has failed needs no warning
        report.warn_if_unused()


def attachment_of(module: Module) -> Attachment | None:
    interceptor = vars(module).get(_torch.COMPILED_CALL)
    is_root = isinstance(interceptor, _Interceptor) and interceptor.attachment.model() is module
    return interceptor.attachment if interceptor and is_root else None


def _called_parts(module: Module, prefix: str) -> Iterator[tuple[str, Module]]:
    for name, child in module.named_children():
        if type(child).forward is Module.forward:  # a container
            yield from _called_parts(child, f"{prefix}{name}.")
        elif next(child.parameters(), None) is not None:
            yield prefix + name, child


class _Interceptor:
    def __init__(self, attachment: Attachment, module: Module, path: str, is_entry: bool) -> None:
        self.attachment, self._module = attachment, weakref.ref(module)
        self.dispatcher = Dispatcher(attachment.runtime, path, attachment.reach_blocks)
        self._attributes = vars(module)
        self._replaced = self._attributes.get(_torch.COMPILED_CALL)
        self._own_role = self._reentrant_role = Role.ENTRY if is_entry else Role.PLAIN
        self._choices = Choices()
        self._attributes[_torch.COMPILED_CALL] = self
        self._own_getstate = self._attributes.get("__getstate__")
        if type(module).__getstate__ is not Module.__getstate__ and not hasattr(module, "__deepcopy__"):
            self._attributes["__getstate__"] = self._state_of_copy

    def _state_of_copy(self) -> object:
        """Returns the state without the interceptor, which a class's own ``__getstate__`` may keep."""
        module = self._module()
        kind: Any = type(module)
        found = self._own_getstate() if self._own_getstate else kind.__getstate__(module)
        if not isinstance(found, dict):
            return found
        return {key: each for key, each in found.items() if key not in (_torch.COMPILED_CALL, "__getstate__")}

    def __reduce__(self) -> tuple[type[None], tuple[()]]:
        return type(None), ()  # a module that copies its own attributes gets None for this one

    def remove(self) -> None:
        self.dispatcher.conversions.cache.clear()
        self._choices.forbid_repetition()
        if self._attributes.get("__getstate__") == self._state_of_copy:
            del self._attributes["__getstate__"]
        if self._attributes.get(_torch.COMPILED_CALL) is self:
            del self._attributes[_torch.COMPILED_CALL]
            if self._replaced is not None:
                self._attributes[_torch.COMPILED_CALL] = self._replaced

    def __call__(self, /, *args: object, **kwargs: object) -> object:
        module: Any = self._module()
        if torch.compiler.is_compiling():
            if self.attachment.replica is None and compilation.forbids_graph_breaks():
                return getattr(module, _torch.CALL)(*args, **kwargs)
            return self._enter(module, args, kwargs)
        # A clone that copied the module's __dict__ holds this object too.
        caller = sys._getframe(1).f_locals.get("self")
        module = caller if isinstance(caller, Module) else module
        if self.attachment.thread.is_direct and self._replaced is None and not may_be_repeated():
            return getattr(module, _torch.CALL)(*args, **kwargs)
        return self._enter(module, args, kwargs)

    @torch.compiler.disable(recursive=False)  # type: ignore[no-untyped-call, untyped-decorator]
    def _enter(self, module: Module, args: Args, kwargs: Kwargs) -> object:
        """Suspends the script's compiler, except for a module that runs as it is."""
        callback = _torch.set_eval_frame(None)
        try:
            output = self._call(module, callback, args, kwargs)
        finally:
            _torch.set_eval_frame(callback)
        if output is not _AS_IT_IS:
            return output
        is_replaced = self._replaced is not None and module.__dict__ is self._attributes
        call: Any = self._replaced if is_replaced else getattr(module, _torch.CALL)
        if (gpus := self.attachment.runtime.layout.gpus) and not state.this_thread.is_converting:
            with alignment.aligned(gpus):
                return call(*args, **kwargs)
        return call(*args, **kwargs)

    def _compiled(self, module: Module, callback: object) -> compilation.Compiled | None:
        """Returns the compiled call that the script would make without Millrace, if there is one."""
        call = getattr(module, _torch.CALL)
        if self._replaced is not None:
            return self._replaced  # type: ignore[no-any-return]
        if self.attachment.compiler is not None and module is self.attachment.model():
            compiler = self.attachment.compiler
            return lambda *args, **kwargs: compiler(call)(*args, **kwargs)
        return functools.partial(compilation.resume, callback, call) if callback else None

    def _call(self, module: Module, callback: object, args: Args, kwargs: Kwargs) -> object:
        if state.this_thread.is_converting or vars(module) is not self._attributes:
            return _AS_IT_IS
        if _replaces_itself(getattr(self._attributes.get("forward"), "__code__", None)):
            return _AS_IT_IS
        is_small = self.dispatcher.small_size and not callback
        if is_small and (output := self._call_directly(module, args, kwargs)) is not _AS_IT_IS:
            return output
        history = self.attachment.draws
        self.attachment.runtime.workers.enter(module)
        choice = self._choices.next(self._role(python_call.this_thread.call))
        is_recomputed = not self.attachment.thread.is_inside and distributed.is_in_backward()
        if choice.role is Role.PLAIN and (choice.is_repeated or not is_recomputed):
            return _AS_IT_IS
        tensors = tensors_among(args, kwargs)
        before = history.states(tensors)

        def key() -> int:
            shapes = str([each.shape for each in tensors if not each.is_nested])  # they may be symbolic
            return hash((self, module.training, shapes, *before))

        if not choice.is_repeated and (earlier := history.find(key)):
            choice.role = earlier.role if is_recomputed else choice.role
            choice.fallback, choice.draws, choice.opens = earlier.fallback, earlier.draws, earlier.opens
        if choice.role is Role.PLAIN:
            return _AS_IT_IS
        output = self._dispatch(choice, module, callback, args, kwargs)
        if (choice.draws or choice.fallback is not None) and history.states(tensors) != before:
            history.add(key(), choice)
        if choice.draws:
            self._choices.add_to_reentrant(choice)
        return output

    def _call_directly(self, module: Module, args: Args, kwargs: Kwargs) -> object:
        """Leaves a small call to PyTorch, since the dispatcher would add a quarter to its step.

        Returns ``_AS_IT_IS`` for any other call. Every repetition of a small one runs in Python too.
        """
        attachment, tensors = self.attachment, tensors_among(args, kwargs)
        thread, report = attachment.thread, attachment.report
        if (
            elements(tensors) >= self.dispatcher.small_size
            or self._own_role is not Role.ENTRY
            or (_torch.forward_pre_hooks(module) or any(_torch.GLOBAL_HOOKS))  # they may change the size
            or (attachment.replica or attachment.compiler or self._replaced)
            or (thread.is_inside or python_call.this_thread.call or attachment.draws.has_worker_draws)
            or (may_be_repeated() or distributed.is_in_backward())
        ):
            return _AS_IT_IS
        trains = torch.is_grad_enabled()
        report.timeline.begin_call(trains)
        update_report_file(report)
        thread.is_inside = thread.is_direct = True
        try:
            output = getattr(module, _torch.CALL)(*args, **kwargs)
        finally:
            thread.is_inside = thread.is_direct = False
        report.count_python(self.dispatcher.path, tensors, trains)
        return output

    def _dispatch(
        self, choice: Choice, module: Module, callback: object, args: Args, kwargs: Kwargs
    ) -> object:
        thread, runtime = self.attachment.thread, self.attachment.runtime
        around, runtime.report.is_called = python_call.this_thread.call, True
        if thread.is_inside and around is not None:
            return self._call_block(choice, around, module, args, kwargs)
        was_inside, thread.is_inside = thread.is_inside, True
        try:
            if around is None:
                if not distributed.is_in_backward():
                    runtime.report.timeline.begin_call(torch.is_grad_enabled())
                    update_report_file(runtime.report)
                return self._call_entry(choice, module, callback, args, kwargs)
            with around.suspended():  # another parallelized model calls this one
                around.flush()
                return self._call_entry(choice, module, callback, args, kwargs)
        finally:
            thread.is_inside = was_inside
            if not was_inside:
                runtime.report.set_phase("")

    def _call_entry(
        self, choice: Choice, module: Module, callback: object, args: Args, kwargs: Kwargs
    ) -> object:
        if choice.role is Role.BLOCK:
            with python_call.PythonCall(self.attachment.runtime, None, measures=False) as repeated:
                return self._call_block(choice, repeated, module, args, kwargs)
        forward = functools.partial(self.dispatcher.call, choice, module, self._compiled(module, callback))
        if (replica := self.attachment.replica) is None:
            return _call_with_hooks(module, forward, args, kwargs)
        with replica.calling(module, is_in_function()):
            return _call_with_hooks(module, forward, args, kwargs)

    def _role(self, around: python_call.PythonCall | None) -> Role:
        is_inside = self.attachment.thread.is_inside
        if is_in_function():  # which may repeat the call during the backward pass
            self._reentrant_role = Role.PLAIN if is_inside else self._own_role
        if not is_inside:
            return self._reentrant_role if distributed.is_in_backward() else self._own_role
        takes_blocks = around and around.runtime is self.attachment.runtime and around.takes_blocks
        return Role.BLOCK if takes_blocks else Role.PLAIN

    def _call_block(
        self, choice: Choice, around: python_call.PythonCall, module: Module, args: Args, kwargs: Kwargs
    ) -> object:
        # PyTorch passes the arguments and results of a module with such hooks through an autograd.Function.
        flush = around.flush if any(_torch.backward_hooks(module)) else lambda: None

        def forward(args: Args, kwargs: Kwargs) -> object:
            output = self.dispatcher.call_block(choice, around, module, args, kwargs)
            flush()
            return output

        flush()
        return _call_with_hooks(module, forward, args, kwargs)


@functools.lru_cache(maxsize=64)
def _replaces_itself(code: types.CodeType | None) -> bool:
    """Whether this code assigns ``forward``, as Lightning's does to send a whole step through DDP."""
    steps = dis.get_instructions(code) if code else ()
    return any((step.opname, step.argval) == ("STORE_ATTR", "forward") for step in steps)


def _call_with_hooks(
    module: Module, forward: Callable[[Args, Kwargs], object], args: Args, kwargs: Kwargs
) -> object:
    """Calls ``forward`` in place of the module's, and lets PyTorch run the module's hooks around it."""
    if not any(_torch.module_hooks(module)) and not threads.has_global_hooks():
        return forward(args, kwargs)
    attributes = vars(module)
    with contextlib.ExitStack() as restore:
        if "forward" in attributes:
            restore.callback(attributes.update, forward=attributes["forward"])
        else:
            restore.callback(attributes.pop, "forward")

        def once(*args: object, **kwargs: object) -> object:
            restore.close()
            return forward(args, kwargs)

        attributes["forward"] = once
        return getattr(module, _torch.CALL)(*args, **kwargs)
