"""Turns the signals that stop a job into exceptions at a point where the run can still be saved."""

import contextlib
import signal
import threading
from collections.abc import Callable, Iterator
from types import FrameType
from typing import Any


@contextlib.contextmanager
def on_stop_signal(
    handle: Callable[[BaseException], None], may_raise: Callable[[], bool] = lambda: True
) -> Iterator[None]:
    """Passes KeyboardInterrupt for Ctrl-C, and SystemExit for SIGTERM, SIGUSR1 and SIGHUP, to ``handle``.

    A signal that the program ignores or handles is left alone. SIGUSR1 and SIGHUP count only as the first
    signal, because a second one may interrupt the save, and a closing terminal sends SIGHUP twice.

    A signal to the process group also kills a loader's workers, and PyTorch's SIGCHLD handler then raises
    in whatever code is running. After a stop signal it may do so only where ``may_raise`` allows it.
    """
    received = False
    on_child_exit: Any = None

    def contain(number: int, frame: FrameType | None) -> None:
        with contextlib.suppress(*() if may_raise() else (RuntimeError,)):
            on_child_exit(number, frame)

    def receive(number: int, frame: FrameType | None) -> None:
        nonlocal received, on_child_exit
        if received and number in (signal.SIGUSR1, signal.SIGHUP):
            return
        received = True
        if on_child_exit is None and callable(signal.getsignal(signal.SIGCHLD)):
            on_child_exit = signal.getsignal(signal.SIGCHLD)
            signal.signal(signal.SIGCHLD, contain)
        handle(KeyboardInterrupt() if number == signal.SIGINT else SystemExit(128 + signal.SIGTERM))

    defaults = {
        signal.SIGINT: signal.default_int_handler,
        signal.SIGTERM: signal.SIG_DFL,
        signal.SIGUSR1: signal.SIG_DFL,
        signal.SIGHUP: signal.SIG_DFL,
    }
    in_main_thread = threading.current_thread() is threading.main_thread()
    taken = [number for number in defaults if in_main_thread and signal.getsignal(number) == defaults[number]]
    for number in taken:
        signal.signal(number, receive)
    try:
        yield
    finally:
        if signal.getsignal(signal.SIGCHLD) is contain:
            signal.signal(signal.SIGCHLD, on_child_exit)
        for number in taken:
            signal.signal(number, defaults[number])  # type: ignore[arg-type]
