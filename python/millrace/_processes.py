"""Starts, messages and stops local processes. Process 0 is the user's.

The others run none of the user's code, so a script needs no ``__main__`` guard and a notebook works too.
"""

import contextlib
import math
import os
import pickle
import pkgutil
import secrets
import signal
import socket
import struct
import subprocess
import sys
from collections.abc import Iterable, Iterator
from multiprocessing.connection import Connection
from typing import Any

from ._errors import Error

_EXIT_S = 10
Place = tuple[int, int, int, int, str, str, int, str]  # see python/native/arguments.h


def cpus_for_children() -> list[int]:
    """The CPUs of this process; none if a child inherits them all. OpenMP may bind the starting thread."""
    if "torch" not in sys.modules:  # which loads OpenMP
        return []
    from . import _native

    return _native.usable_cpus()


def set_cpus(pid: int, cpus: list[int]) -> None:
    if cpus:
        with contextlib.suppress(OSError):  # a refusal costs only speed
            os.sched_setaffinity(pid, cpus)


class LocalProcesses:
    """Starts ``count - 1`` processes. Each calls ``main``, a ``"module:function"``, with its connection."""

    def __init__(self, count: int, main: str) -> None:
        self._listener = socket.create_server(("127.0.0.1", 0))
        self._listener.setblocking(False)
        self._count, self._secret = count, secrets.token_hex()
        self._children: dict[int, tuple[subprocess.Popen[bytes], Connection]] = {}
        self._tolerates_losses = False
        environment = os.environ | {
            "OMP_NUM_THREADS": "1",
            "PYTHONPATH": os.pathsep.join(filter(None, sys.path)),
        }
        for process in range(1, count):
            ours, theirs = socket.socketpair()
            with theirs:
                child = subprocess.Popen(
                    [sys.executable, "-I", "-c", _START, main, str(theirs.fileno())],
                    env=environment,
                    stdin=subprocess.DEVNULL,
                    pass_fds=[theirs.fileno()],
                    start_new_session=True,  # Ctrl-C is for process 0, which stops the others after a step
                )
            set_cpus(child.pid, cpus_for_children())
            self._children[process] = (child, Connection(ours.detach()))

    @property
    def connections(self) -> list[Connection]:
        """To processes 1, 2, ..."""
        return [connection for _, connection in self._children.values()]

    def place(self, process: int, backend: str = "", restarts: int = 0, cause: str = "") -> Place:
        """For joining once. It holds the job's secret, so send it only through ``connections``."""
        port, listener = self._listener.getsockname()[1], self._listener.fileno() if process == 0 else -1
        return (process, self._count, port, listener, self._secret, backend or "gloo", restarts, cause)

    def tolerate_losses(self, timeout_s: float) -> None:
        """``send`` then kills and skips a process that takes no message, and the backend reports the loss."""
        self._tolerates_losses = True
        for connection in self.connections:
            with socket.socket(fileno=os.dup(connection.fileno())) as ours:
                ours.setblocking(True)  # whatever the program's default timeout
                ours.setsockopt(
                    socket.SOL_SOCKET, socket.SO_SNDTIMEO, struct.pack("ll", math.ceil(timeout_s), 0)
                )

    def send(self, method: str, *arguments: Any) -> None:
        message = pickle.dumps((method, arguments))
        for process, (child, connection) in self._children.items():
            try:
                connection.send_bytes(message)
            except OSError as error:
                if self._tolerates_losses:
                    child.kill()
                    continue
                with contextlib.suppress(subprocess.TimeoutExpired):
                    child.wait(_EXIT_S)
                raise Error(
                    f"process {process} has ended with status {child.returncode}", code="peer-lost"
                ) from error

    def kill(self, processes: Iterable[int]) -> None:
        """They get no further messages."""
        for process in self._children.keys() & processes:
            child, connection = self._children.pop(process)
            connection.close()
            child.kill()
            with contextlib.suppress(subprocess.TimeoutExpired):
                child.wait(_EXIT_S)

    def stop(self) -> None:
        for connection in self.connections:
            with contextlib.suppress(OSError):  # forked loader workers may keep the socket open
                connection.send(("exit", ()))
            connection.close()
        for child, _ in self._children.values():
            try:
                child.wait(_EXIT_S)
            except subprocess.TimeoutExpired:
                child.kill()
                child.wait()
        self._children.clear()
        self._listener.close()


_START = (
    "import os, sys; sys.path[:] = os.environ['PYTHONPATH'].split(os.pathsep); "
    "from millrace._processes import run_child; run_child(sys.argv[1], int(sys.argv[2]))"
)


def messages(connection: Connection) -> Iterator[tuple[str, tuple[Any, ...]]]:
    """In a child: the method and arguments of each ``send``, until ``stop`` ends the process."""
    while (message := connection.recv())[0] != "exit":
        yield message
    os._exit(0)


def run_child(main: str, descriptor: int) -> None:
    for number in (signal.SIGTERM, signal.SIGUSR1, signal.SIGHUP):  # process 0 stops the run and saves
        signal.signal(number, signal.SIG_IGN)
    try:
        pkgutil.resolve_name(main)(Connection(descriptor))
    except (EOFError, ConnectionError):
        os._exit(0)  # before the destructors in main's frame wait for a process that has gone
    os._exit(0)
