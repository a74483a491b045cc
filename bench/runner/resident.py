"""Runs a module of bench/ in processes that stay, and exchanges messages with it.

The module's argument is the path of a Unix socket. It answers each message, and ends when the socket closes.
"""

import contextlib
import os
import socket
import subprocess
import time
from collections.abc import Mapping, Sequence
from multiprocessing.connection import Connection, wait
from pathlib import Path
from typing import Any, NamedTuple, TypeVar

from .allocator import find_tcmalloc
from .links import DEVICE
from .processes import RunError

TIMEOUT_S = 600

_J = TypeVar("_J", bound="ResidentJob")


class Launch(NamedTuple):
    command: list[str]
    variables: Mapping[str, str]
    folder: Path | None = None  # its working directory


def socket_in(folder: Path) -> str:
    return str(folder / "socket")


def _stop(launcher: "subprocess.Popen[bytes]") -> None:
    """SIGTERM comes first, because only torchrun can end its worker, which has a session of its own."""
    for patience_s, escalate in ((15, launcher.terminate), (45, launcher.kill)):
        try:
            launcher.wait(patience_s)
        except subprocess.TimeoutExpired:
            escalate()


class ResidentJob:
    """``answering`` processes connect to the socket in ``folder``, where the log is too."""

    def __init__(self, launches: Sequence[Launch], answering: int, folder: Path, tcmalloc: bool) -> None:
        self._launches, self._answering, self._folder = launches, answering, folder
        paths = [str(Path(__file__).absolute().parents[1]), os.environ.get("PYTHONPATH", "")]
        self._variables = os.environ | {
            "GLOO_SOCKET_IFNAME": DEVICE,
            "OMP_NUM_THREADS": "1",
            "PYTHONPATH": os.pathsep.join(filter(None, paths)),
        }
        if tcmalloc:
            self._variables["LD_PRELOAD"] = find_tcmalloc()
        self._launchers: list[subprocess.Popen[bytes]] = []
        self._connections: list[Connection] = []

    def __enter__(self: _J) -> _J:
        with contextlib.ExitStack() as stack, socket.socket(socket.AF_UNIX) as server:
            server.bind(socket_in(self._folder))
            server.listen()
            for launch in self._launches:
                self._launchers.append(self._start(launch))
                stack.callback(_stop, self._launchers[-1])
            for _ in range(self._answering):
                self._await(server)
                self._connections.append(stack.enter_context(Connection(server.accept()[0].detach())))
            self._stack = stack.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()

    def ask(self, message: object) -> list[Any]:
        """Every process's answer, in no particular order."""
        replies = []
        try:
            for connection in self._connections:
                connection.send(message)
            for connection in self._connections:
                self._await(connection)
                replies.append(connection.recv())
        except (EOFError, OSError):
            raise self._failure("a process ended early") from None
        return replies

    def log(self) -> str:
        return (self._folder / "log").read_text(errors="replace")

    def _start(self, launch: Launch) -> "subprocess.Popen[bytes]":
        variables = {**self._variables, **launch.variables}
        with (self._folder / "log").open("a") as log:
            return subprocess.Popen(launch.command, cwd=launch.folder, env=variables, stdout=log, stderr=log)

    def _await(self, source: Any) -> None:
        deadline = time.monotonic() + TIMEOUT_S
        while not wait([source], 1):
            if any(launcher.poll() is not None for launcher in self._launchers):
                raise self._failure("a launcher ended early")
            if time.monotonic() > deadline:
                raise self._failure(f"no answer within {TIMEOUT_S} s")

    def _failure(self, reason: str) -> RunError:
        return RunError(f"{reason}:\n{self.log()}")
