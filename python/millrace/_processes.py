"""Local processes. Each runs a native trainer and repeats the calls of process 0, the user's.

They run none of the user's code, so a script needs no ``__main__`` guard and a notebook works too.
"""

import contextlib
import os
import pickle
import signal
import socket
import subprocess
import sys
import uuid
from multiprocessing.connection import Connection
from typing import Any

import torch
import torch.distributed

from . import _native
from ._errors import Error
from ._events import Listener
from ._mapped import resolve

_EXIT_S = 10


class NoStream:
    """In place of a stream: the other processes receive their batches from process 0."""

    def length(self) -> int:
        return 0


class LocalProcesses:
    def __init__(self, count: int) -> None:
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
                    [sys.executable, "-I", "-c", _START, str(theirs.fileno())],
                    env=environment,
                    stdin=subprocess.DEVNULL,
                    pass_fds=[theirs.fileno()],
                    start_new_session=True,  # Ctrl-C is for process 0, which stops the others after a step
                )
            self._children.append((child, Connection(ours.detach())))

    def place(self, process: int) -> tuple[int, int, int, str]:
        return (process, *self._world)

    def start_trainers(self, arguments: tuple[Any, ...]) -> None:
        self.send("start", *arguments)
        for process, (_, connection) in enumerate(self._children, 1):
            connection.send(self.place(process))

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
    "from millrace._processes import follow; follow(int(sys.argv[1]))"
)


def follow(descriptor: int) -> None:
    """The main loop of a started process. Its errors reach process 0 through the backend."""
    for number in (signal.SIGTERM, signal.SIGUSR1, signal.SIGHUP):  # process 0 stops the run and saves
        signal.signal(number, signal.SIG_IGN)
    connection = Connection(descriptor)
    trainer = None
    tensors: dict[str, torch.Tensor] = {}
    with contextlib.suppress(EOFError, ConnectionError):
        while (message := connection.recv())[0] != "exit":
            method, arguments = message
            with contextlib.suppress(Error):
                if method == "start":
                    place, tensors = connection.recv(), resolve(arguments[2])
                    arguments = (*arguments[:2], tensors, *arguments[3:], place, Listener())
                    trainer = _native.Trainer(*arguments)
                elif method == "set_graphs" and trainer is not None:
                    trainer.set_graphs(arguments[0], tensors | resolve(arguments[1]))
                else:
                    getattr(trainer, method)(*arguments)
    os._exit(0)  # without waiting for processes that have gone
