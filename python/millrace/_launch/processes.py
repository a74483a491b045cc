"""Starts, commands, watches and ends local processes, for ``Trainer`` and ``parallelize``.

Process 0 is the user's. Each other one holds a ``Follower``, whose methods are the commands. They run none of
the user's code, so a script needs no ``__main__`` guard and a notebook works too.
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
import time
from collections.abc import Callable, Iterable
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, Concatenate, Generic, NoReturn, ParamSpec, TypeVar

from .._errors import Error
from .._formats.documents import Place

DEFAULT_TIMEOUT_S = 60  # of parallel.timeout_s
_LONGEST_WAIT_S = 24 * 3600  # for a process that computes for ever
_EXIT_S = 10
_START = (
    "import os, sys; sys.path[:] = os.environ['PYTHONPATH'].split(os.pathsep); "
    "from millrace._launch.processes import follow; follow(sys.argv[1], int(sys.argv[2]))"
)

Pack = Callable[[object], bytes]  # pickles a message; it may leave the tensors in shared memory
_F = TypeVar("_F", bound="Follower")
_P = ParamSpec("_P")


def cpus_for_children() -> list[int]:
    """Returns the CPUs to give a child, since OpenMP may have bound this thread; none if it cannot have."""
    if "torch" not in sys.modules:  # which loads OpenMP
        return []
    from .. import _native

    return _native.usable_cpus()


def set_cpus(pid: int, cpus: list[int]) -> None:
    if cpus:
        with contextlib.suppress(OSError):  # a refusal costs only speed
            os.sched_setaffinity(pid, cpus)


def _is_stopped(pid: int) -> bool:
    """Returns whether a signal or a debugger has stopped the process."""
    return Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()[0] in (b"T", b"t")


def _await_reply(connection: Connection, pid: int, timeout_s: float | None) -> float | None:
    """Waits for a reply. Returns None once it is there, or else the limit that has passed."""
    if timeout_s is not None:
        return None if connection.poll(timeout_s) else timeout_s
    started = ran = time.monotonic()
    while not connection.poll(DEFAULT_TIMEOUT_S / 60):
        now = time.monotonic()
        ran = ran if _is_stopped(pid) else now
        if now - ran > DEFAULT_TIMEOUT_S:
            return DEFAULT_TIMEOUT_S
        if now - started > _LONGEST_WAIT_S:
            return _LONGEST_WAIT_S
    return None


class Follower:
    """The state of a started process. A subclass adds commands, whose result or ``Error`` is the reply."""

    def __init__(self) -> None:
        self.pack: Pack = pickle.dumps

    def take_place(self, place: Place) -> None:
        self.place = place

    def exit(self) -> NoReturn:
        os._exit(0)  # skips the destructors, which could wait for a process that has gone


def follow(kind: str, descriptor: int) -> None:
    """The main loop of a started process. ``kind`` names its class as ``"module:Class"``."""
    for number in (signal.SIGTERM, signal.SIGUSR1, signal.SIGHUP):  # process 0 stops the run and saves
        signal.signal(number, signal.SIG_IGN)
    follower, connection = pkgutil.resolve_name(kind)(), Connection(descriptor)

    def obey(command: str, arguments: tuple[object, ...], wants_reply: bool) -> None:
        try:
            reply = getattr(follower, command)(*arguments)
        except Error as error:
            reply = error.with_traceback(None)
        if wants_reply:
            connection.send_bytes(follower.pack(reply))

    with contextlib.suppress(EOFError, ConnectionError):
        while True:
            obey(*connection.recv())
    follower.exit()


class LocalProcesses(Generic[_F]):
    """Starts processes 1 to ``count - 1``, each with a follower of class ``kind``."""

    def __init__(self, count: int, kind: type[_F], pack: Pack = pickle.dumps) -> None:
        self._pack, main = pack, f"{kind.__module__}:{kind.__name__}"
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

    def invite(self, backend: str = "", restarts: int = 0, cause: str = "") -> Place:
        """Gives each follower its place in the job, and returns that of process 0. A place serves once."""
        port, attempt = self._listener.getsockname()[1], (self._secret, backend or "gloo", restarts, cause)
        for process, (_, connection) in self._children.items():
            with contextlib.suppress(OSError):  # the next command reports it
                connection.send(("take_place", [(process, self._count, port, -1, *attempt)], False))
        return (0, self._count, port, self._listener.fileno(), *attempt)

    def tolerate_losses(self, timeout_s: float) -> None:
        """From now on, a process that takes no command in time is killed. The backend reports the loss."""
        self._tolerates_losses = True
        for _, connection in self._children.values():
            with socket.socket(fileno=os.dup(connection.fileno())) as ours:
                ours.setblocking(True)  # whatever the program's default timeout
                ours.setsockopt(
                    socket.SOL_SOCKET, socket.SO_SNDTIMEO, struct.pack("ll", math.ceil(timeout_s), 0)
                )

    def send(self, command: Callable[Concatenate[_F, _P], object], *args: _P.args, **_: _P.kwargs) -> None:
        """Has every follower run a command, without a reply."""
        self._broadcast(self._pack((command.__name__, args, False)))

    def ask(self, command: Callable[Concatenate[_F, _P], object], *args: _P.args, **_: _P.kwargs) -> None:
        """Like ``send``, but ``replies`` must follow. This process can do its own part in between."""
        self._broadcast(self._pack((command.__name__, args, True)))

    def replies(self, timeout_s: float | None) -> list[Any]:
        """Returns each follower's result or ``Error``. Raises if one has ended or does not answer.

        Without ``timeout_s``, a follower may compute for a day, and be stopped for the default timeout.
        """
        found = []
        for process, (child, connection) in self._children.items():
            try:
                if (waited_s := _await_reply(connection, child.pid, timeout_s)) is not None:
                    message = f"process {process} has not answered for {waited_s:.0f} s"
                    raise Error(message, code="timeout", key="parallel.timeout_s")
                found.append(connection.recv())
            except (EOFError, OSError) as error:
                raise Error(f"process {process} has ended", code="peer-lost") from error
        return found

    def _broadcast(self, message: bytes) -> None:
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
        """Kills these processes, and leaves them out of later commands."""
        for process in self._children.keys() & processes:
            child, connection = self._children.pop(process)
            connection.close()
            child.kill()
            with contextlib.suppress(subprocess.TimeoutExpired):
                child.wait(_EXIT_S)

    def stop(self) -> None:
        for _, connection in self._children.values():
            with contextlib.suppress(OSError):  # forked loader workers may keep the socket open
                connection.send(("exit", (), False))
            connection.close()
        for child, _ in self._children.values():
            try:
                child.wait(_EXIT_S)
            except subprocess.TimeoutExpired:
                child.kill()
                child.wait()
        self._children.clear()
        self._listener.close()
