"""Sees each function that runs in a traced pass, however the model has reached it.

The user's functions are watched, and what any function names in a library is guarded. A call that looks
outside the process, as at a file or the clock, is a side effect: a converted call would not repeat it.
"""

import contextlib
import gc
import os
import signal
from collections.abc import Iterator
from types import FrameType
from typing import Any

from ... import _native
from ..module.guards import Guards
from .compiled_functions import looks_outside
from .effects import Effects
from .library_state import LibraryState
from .packages import is_library, is_standard, is_users_scope
from .watcher import Watcher

# These modules run none of the model's code. Some of them read files or the clock for themselves.
_SELF_CONTAINED = (
    *("importlib.", "_frozen_importlib.", "inspect.", "linecache.", "logging.", "traceback.", "warnings."),
    *("sympy.", "torch._subclasses.", "torch.fx.experimental.", "weakref."),
    *("annotationlib.", "_py_warnings."),  # Python 3.14 has moved parts of inspect and warnings here
)
_SELF_CONTAINED_FUNCTIONS = ("__torch_dispatch__", "__del__")
# PyTorch's other modules hold its own state, such as hooks, modes and counters, which tracing changes.
_TORCH_FUNCTIONS = (
    "torch.nn.",
    "torch.functional.",
    "torch._tensor.",
    "torch.distributions.",
    "torch.signal.",
)
_MODULE_CALLS = "torch.nn.modules.module."
_ENVIRONMENT_READ = type(os.environ).__getitem__.__code__


class RunningCode:
    def __init__(self, watcher: Watcher, guards: Guards, effects: Effects) -> None:
        self._watcher, self._guards, self._effects = watcher, guards, effects
        self._libraries = LibraryState(watcher, guards)
        # Python calls these at any moment, not for the model.
        handlers = (*gc.callbacks, *map(signal.getsignal, signal.valid_signals()))
        self._handlers = {getattr(getattr(each, "func", each), "__code__", None) for each in handlers}

    @contextlib.contextmanager
    def observed(self) -> Iterator[None]:
        observer = _native.CallObserver(self._report)
        try:
            observer.start()
            yield
        finally:
            observer.stop()
            self._libraries.finish()

    def _report(self, frame: FrameType, builtin: Any) -> _native.NextReport:
        if builtin is not None:
            return self._compiled_function(frame, builtin)
        module, code = _module_of(frame), frame.f_code
        is_self_contained = module.startswith(_SELF_CONTAINED) or code.co_name in _SELF_CONTAINED_FUNCTIONS
        if is_self_contained or code in self._handlers:
            return _native.NextReport.NOTHING_INSIDE
        if code is _ENVIRONMENT_READ:
            name = frame.f_locals["key"]
            if isinstance(name, str) and _caller_in_model(frame, or_library=True):
                self._guards.add(f"the environment variable {name}", os.environ, name)
            return _native.NextReport.AGAIN
        if _is_plumbing(module):
            return _native.NextReport.NEVER
        if self._watcher.is_paused:
            return _native.NextReport.AGAIN
        is_users = is_users_scope(frame.f_globals)
        if is_users and not self._watcher.add_running(frame):
            reason = f"it reaches {code.co_qualname} in a way that hides the variables of its closure"
            self._effects.add_here(reason, "keep that function in an attribute of the model")
        with self._watcher.paused():
            self._libraries.add_function(code, frame.f_globals, is_users)
        return _native.NextReport.NEVER

    def _compiled_function(self, caller: FrameType, builtin: Any) -> _native.NextReport:
        if not looks_outside(builtin):
            return _native.NextReport.NEVER
        if not self._watcher.is_paused and _caller_in_model(caller):
            self._effects.add_outside_call(builtin)
        return _native.NextReport.AGAIN


def _module_of(frame: FrameType) -> str:
    """Returns the name of the frame's Python module, with a final dot."""
    return f"{frame.f_globals.get('__name__')}."


def _is_plumbing(module: str) -> bool:
    """Whether the module only passes the model's calls on."""
    package = module.partition(".")[0]
    if package == "torch":
        return module == _MODULE_CALLS or not module.startswith(_TORCH_FUNCTIONS)
    return package in ("millrace", "numpy") or is_standard(package)


def _caller_in_model(frame: FrameType | None, or_library: bool = False) -> bool:
    """Whether the code of the innermost module's call has asked for this call, and is not a library's."""
    while frame is not None and not _module_of(frame).startswith(("millrace.", _MODULE_CALLS)):
        if not (_is_plumbing(_module_of(frame)) if or_library else is_library(frame.f_globals)):
            return True
        frame = frame.f_back
    return False
