"""Turns the signals that stop a job into exceptions at a point where the run can still be saved."""

import contextlib
import signal
import threading
from collections.abc import Callable, Iterator
from types import FrameType


@contextlib.contextmanager
def on_stop_signal(handle: Callable[[BaseException], None]) -> Iterator[None]:
    """Passes KeyboardInterrupt for Ctrl-C, and SystemExit for SIGTERM, SIGUSR1 and SIGHUP, to ``handle``.

    A signal that the program ignores or handles is left alone. SIGUSR1 and SIGHUP count only as the first
    signal, because a second one may interrupt the save, and a closing terminal sends SIGHUP twice.
    """
    received = False

    def receive(number: int, frame: FrameType | None) -> None:
        nonlocal received
        if received and number in (signal.SIGUSR1, signal.SIGHUP):
            return
        received = True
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
        for number in taken:
            signal.signal(number, defaults[number])  # type: ignore[arg-type]
