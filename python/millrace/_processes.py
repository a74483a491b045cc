"""Starts, messages and stops local processes. Process 0 is the user's.

The others run none of the user's code, so a script needs no ``__main__`` guard and a notebook works too.
"""

import contextlib
import os
import pickle
import pkgutil
import signal
import socket
import subprocess
import sys
import uuid
from collections.abc import Iterator
from multiprocessing.connection import Connection
from typing import Any

import torch
import torch.distributed

from ._errors import Error

_EXIT_S = 10


class LocalProcesses:
    """Starts ``count - 1`` processes. Each calls ``main``, a ``"module:function"``, with its connection."""

    def __init__(self, count: int, main: str) -> None:
        listening = socket.create_server(("127.0.0.1", 0))
        port = listening.getsockname()[1]
        self._store = torch.distributed.TCPStore(  # type: ignore[attr-defined]
            "127.0.0.1", port, is_master=True, wait_for_workers=False, master_listen_fd=listening.detach()
        )
        self._world = (count, port, uuid.uuid4().hex)
        self._children: list[tuple[subprocess.Popen[bytes], Connection]] = []
        environment = os.environ | {
            "OMP_NUM_THREADS": "1",
            "PYTHONPATH": os.pathsep.join(filter(None, sys.path)),
        }
        for _ in range(1, count):
            ours, theirs = socket.socketpair()
            with theirs:
                child = subprocess.Popen(
                    [sys.executable, "-I", "-c", _START, main, str(theirs.fileno())],
                    env=environment,
                    stdin=subprocess.DEVNULL,
                    pass_fds=[theirs.fileno()],
                    start_new_session=True,  # Ctrl-C is for process 0, which stops the others after a step
                )
            self._children.append((child, Connection(ours.detach())))

    @property
    def connections(self) -> list[Connection]:
        """To processes 1, 2, ..."""
        return [connection for _, connection in self._children]

    def place(self, process: int) -> tuple[int, int, int, str]:
        return (process, *self._world)

    def send(self, method: str, *arguments: Any) -> None:
        message = pickle.dumps((method, arguments))
        for process, (child, connection) in enumerate(self._children, 1):
            try:
                connection.send_bytes(message)
            except OSError as error:
                with contextlib.suppress(subprocess.TimeoutExpired):
                    child.wait(_EXIT_S)
                raise Error(
                    f"process {process} has ended with status {child.returncode}", code="peer-lost"
                ) from error

    def stop(self) -> None:
        for _, connection in self._children:
            with contextlib.suppress(OSError):  # forked loader workers may keep the socket open
                connection.send(("exit", ()))
            connection.close()
        for child, _ in self._children:
            try:
                child.wait(_EXIT_S)
            except subprocess.TimeoutExpired:
                child.kill()
                child.wait()
        self._children.clear()
        del self._store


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
