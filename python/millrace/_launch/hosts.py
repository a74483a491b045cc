"""Gets the script its workers, for ``parallelize(hosts=...)`` and under ``millrace run``.

Another process, the supervisor, starts and checks the workers, and ends them when the script ends, however it
ends. millrace/hosts/supervisor/supervisor.h describes its messages.
"""

import atexit
import contextlib
import json
import os
import secrets
import select
import socket
import struct
import subprocess
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from .. import _native
from .._errors import Error, invalid
from .._system import installation

_SUPERVISOR_VARIABLE = "MILLRACE_SUPERVISOR"
_ANSWER_S = 60
_EXPLAIN_S = 1
_STOP_S = 10
_MAX_MESSAGE_BYTES = 1 << 20

_launched_hosts: dict[str, "StartedHosts"] = {}  # by the name of the socket


class Meeting(NamedTuple):
    """Workers that are waiting for the script to join them. It is process 0 of ``place``.

    ``names`` has each process's host, as the user knows it, and ``ids`` the supervisor's number of each.
    """

    place: _native.WorldPlace
    names: list[str]
    ids: list[int]


class StartedHosts:
    """The script's connection to its supervisor. The join of the ``first`` workers should follow at once.

    The join needs no watching. If a worker fails meanwhile, the supervisor shuts the place's listening socket
    down, so the join raises without waiting for its timeout::

        try:
            join(hosts.first.place)
        except Error as error:
            explained = hosts.explain(error)
            hosts.stop()
            raise explained from None

    Attributes:
        first: It has one process if there are no workers, or all were lost in standby.
        devices: Those that the host file names for the script; empty if it names none.
        patience_s: How long to wait for a silent worker that has the only copy of a trained tensor.
        expects_more: Whether the supervisor is still trying some hosts.
        is_verbose: Whether the supervisor prints the phases that take long.
        on_loss: Gets the number of each worker that the supervisor has given up, on another thread.
    """

    def __init__(
        self,
        socket_name: str,
        supervisor: subprocess.Popen[bytes] | None = None,
        timeout_s: float | None = None,
    ) -> None:
        self._owner, self._supervisor = os.getpid(), supervisor
        self._join_request = {"do": "join"} | ({} if timeout_s is None else {"timeout_s": timeout_s})
        self._listener, self._has_offer = -1, False
        self.present_phase, self.is_verbose = "", False
        self.on_loss: Callable[[int], None] = lambda _: None
        self._connection = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._connection.settimeout(_ANSWER_S)
        try:
            self._connection.connect("\0" + socket_name)
            _check_owner(self._connection)
            self._connection.setblocking(False)
            self.tell({"do": "watch"})
            self.first, answer = self._ask_for_workers()
        except BaseException as error:
            self._connection.close()
            if isinstance(error, OSError):
                raise _ended_error() from error
            raise
        self.devices: list[str] = answer["devices"]
        self.patience_s: float = answer["patience_s"]
        self.expects_more: bool = answer["expects_more"]
        atexit.register(self.stop)

    def _receive(self, wait_s: float) -> dict[str, Any] | None:
        """Returns the next message, or None if none comes in time or the connection has ended."""
        readable = select.poll()
        readable.register(self._connection, select.POLLIN)
        if not readable.poll(1000 * wait_s):
            return None
        text, descriptors, _, _ = socket.recv_fds(self._connection, _MAX_MESSAGE_BYTES, 1)
        message: dict[str, Any] | None = json.loads(text) if text else None
        for descriptor in descriptors:
            os.set_inheritable(descriptor, False)
            if message is not None and "losses" in message:
                threading.Thread(target=self._pass_on_losses, args=[descriptor], daemon=True).start()
            else:
                self._close_listener()
                self._listener = descriptor
        self._has_offer |= message is not None and "offer" in message
        return message

    def _pass_on_losses(self, descriptor: int) -> None:
        """Runs on its own thread, because the script may be waiting for the worker that is lost."""
        with os.fdopen(descriptor, "rb", buffering=0) as lines:
            for line in lines:
                self.on_loss(int(line))

    def _close_listener(self) -> None:
        listener, self._listener = self._listener, -1
        if listener >= 0:
            os.close(listener)

    def _ask_for_workers(self) -> tuple[Meeting, dict[str, Any]]:
        self._connection.send(json.dumps(self._join_request).encode(), socket.MSG_NOSIGNAL)
        while (answer := self._receive(_ANSWER_S)) is not None:
            if "port" in answer:
                self._has_offer, names = False, answer["names"]
                address = answer["address"], answer["port"], answer["secret"]
                place = _native.WorldPlace(len(names), *address, self._listener)
                return Meeting(place, names, [0, *answer["workers"]]), answer
        raise ConnectionError("the supervisor does not answer")

    def has_newcomers(self) -> bool:
        """Whether further workers stand by. It does not wait."""
        with contextlib.suppress(OSError):
            while not self.is_stopped and self._receive(0) is not None:
                pass
        return self._has_offer and not self.is_stopped

    def take_newcomers(self) -> Meeting | None:
        """Returns those workers, unless they are gone again. Their join should follow at once."""
        self._has_offer = False
        with contextlib.suppress(OSError):
            meeting, _ = self._ask_for_workers()
            return meeting if len(meeting.names) > 1 else None
        return None

    def tell(self, message: Mapping[str, object]) -> None:
        """Sends a message without waiting. It is dropped if the supervisor cannot take it."""
        if os.getpid() == self._owner:
            with contextlib.suppress(OSError):
                self._connection.send(json.dumps(message).encode(), socket.MSG_NOSIGNAL)

    def set_phase(self, phase: str) -> None:
        """Names what the script is doing, such as "converting". An empty text ends that."""
        if phase != self.present_phase:
            self.present_phase = phase
            self.tell({"do": "phase", "phase": phase, "is_shown": self.is_verbose})

    @property
    def is_stopped(self) -> bool:
        return self._connection.fileno() < 0

    def explain(self, error: Error) -> Error:
        """Returns the failure of a worker that made the join raise ``error``, or else ``error``."""
        with contextlib.suppress(OSError):
            while (message := self._receive(_EXPLAIN_S)) is not None:
                if "error" in message:
                    return Error(**message["error"])
        return error

    def stop(self) -> None:
        """Ends the workers, and waits a few seconds at most. Does nothing in a forked process."""
        if os.getpid() != self._owner or self.is_stopped:
            return
        atexit.unregister(self.stop)
        self._close_listener()
        with self._connection, contextlib.suppress(OSError):
            self._connection.shutdown(socket.SHUT_WR)  # forked loader workers may keep the socket open
            self._connection.settimeout(_STOP_S)
            while self._connection.recv(_MAX_MESSAGE_BYTES):
                pass
        if self._supervisor is not None:
            _end(self._supervisor, _STOP_S)


@contextlib.contextmanager
def in_phase(hosts: StartedHosts | None, phase: str) -> Iterator[None]:
    """Sets the phase for a block, if there is a supervisor."""
    if hosts is None:
        yield
        return
    outer = hosts.present_phase
    hosts.set_phase(phase)
    try:
        yield
    finally:
        hosts.set_phase(outer)


def start(hosts: Sequence[str] | str | os.PathLike[str], timeout_s: float | None = None) -> StartedHosts:
    """Starts workers on ``hosts``: a host file, or a list of its lines in which a host may repeat.

    Returns when all have the script's versions and reach each other. Otherwise raises an ``Error`` of one
    line, with the host and a remedy. Ctrl-C interrupts it.
    """
    socket_name = f"millrace-{secrets.token_hex(8)}"
    request = {"script": os.getpid(), "socket": socket_name, "json": True} | _host_request(hosts)
    supervisor = subprocess.Popen(
        [installation.PROGRAM, "internal-supervisor", json.dumps(request)],
        env=installation.program_environment(),
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        start_new_session=True,  # Ctrl-C is for the script
    )
    try:
        with contextlib.suppress(OSError):  # OpenMP may have bound this thread; a refusal costs only speed
            os.sched_setaffinity(supervisor.pid, _native.usable_cpus())
        _await_ready(supervisor)
        return StartedHosts(socket_name, supervisor, timeout_s)
    except BaseException:
        _end(supervisor, 0)
        raise


def is_launched() -> bool:
    """Whether ``millrace run`` has started workers for this process. False in the script's children."""
    return os.environ.get(_SUPERVISOR_VARIABLE, "").startswith(f"{os.getpid()}:")


def launched(timeout_s: float | None = None) -> StartedHosts | None:
    """Returns the workers of ``millrace run``, the same object at every call, or None if there are none.

    The first call takes them out of standby. Raises once they have been stopped.
    """
    if not is_launched():
        return None
    socket_name = os.environ[_SUPERVISOR_VARIABLE].partition(":")[2]
    if socket_name not in _launched_hosts:
        _launched_hosts[socket_name] = StartedHosts(socket_name, None, timeout_s)
    if _launched_hosts[socket_name].is_stopped:
        raise _ended_error()
    return _launched_hosts[socket_name]


def _ended_error() -> Error:
    return Error("the script's workers have ended; start the script again", code="peer-lost")


def _check_owner(connection: socket.socket) -> None:
    """An abstract socket has no permissions, so any user can take its name once the supervisor has ended."""
    ucred = struct.Struct("iII")
    _, user, _ = ucred.unpack(connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, ucred.size))
    if user != os.geteuid():
        text = f"the socket of the workers' supervisor belongs to another user ({user}), so it is not used"
        raise Error(text, code="peer-lost")


def _host_request(hosts: Sequence[str] | str | os.PathLike[str]) -> dict[str, object]:
    if isinstance(hosts, str | os.PathLike):
        if not Path(hosts).exists():
            raise invalid(
                f"hosts: there is no host file {os.fspath(hosts)!r}; "
                "give hosts' names in a list, such as ['localhost', 'node2']"
            )
        return {"file": os.fspath(hosts)}
    if not isinstance(hosts, Sequence) or not hosts or not all(isinstance(host, str) for host in hosts):
        raise invalid(
            f"hosts: expected a host file, or a list such as ['localhost', 'node2'], found {hosts!r}"
        )
    return {"hosts": list(hosts)}


def _await_ready(supervisor: subprocess.Popen[bytes]) -> None:
    """Raises the supervisor's error. It bounds its own waits."""
    assert supervisor.stdout is not None
    with supervisor.stdout:
        line = supervisor.stdout.readline()
    if not line:
        raise Error("the workers' supervisor has ended; see its output for the cause")
    if line != b"ready\n":
        raise Error(**json.loads(line)["error"])


def _end(supervisor: subprocess.Popen[bytes], grace_s: float) -> None:
    """Waits for the supervisor, or kills it. Its workers and ssh connections die with it."""
    with contextlib.suppress(subprocess.TimeoutExpired):
        supervisor.wait(grace_s)
    supervisor.kill()
    with contextlib.suppress(subprocess.TimeoutExpired):
        supervisor.wait(_STOP_S)
