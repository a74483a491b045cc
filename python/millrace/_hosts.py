"""Gets the script its workers, for ``parallelize(hosts=...)`` and under ``millrace run``.

Another process, the supervisor, starts and checks the workers, and ends them when the script ends, however it
ends. millrace/cli/torch/supervisor.cc describes its messages.
"""

import atexit
import contextlib
import functools
import json
import os
import secrets
import socket
import struct
import subprocess
from collections.abc import Sequence
from pathlib import Path

from . import _installation, _native
from ._errors import Error, invalid

_SUPERVISOR_VARIABLE = "MILLRACE_SUPERVISOR"
_ANSWER_S = 60
_EXPLAIN_S = 1
_STOP_S = 10
_MAX_MESSAGE_BYTES = 1 << 20


class StartedHosts:
    """Workers that are waiting for the script to join them. They serve one join, which should follow at once.

    The join needs no watching. If a worker fails meanwhile, the supervisor shuts the place's listening socket
    down, so the join raises without waiting for its timeout::

        try:
            join(hosts.place)
        except Error as error:
            explained = hosts.explain(error)
            hosts.stop()
            raise explained from None

    Attributes:
        place: That of process 0. It has one process if there are no workers, or all were lost in standby.
        names: Each process's host, as the user knows it.
        devices: Those that the host file names for the script; empty if it names none.
    """

    def __init__(self, socket_name: str, supervisor: subprocess.Popen[bytes] | None = None) -> None:
        self._owner, self._supervisor = os.getpid(), supervisor
        self._connection = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._connection.settimeout(_ANSWER_S)
        try:
            self._connection.connect("\0" + socket_name)
            _check_owner(self._connection)
            message, (listener,), _, _ = socket.recv_fds(self._connection, _MAX_MESSAGE_BYTES, 1)
        except BaseException as error:
            self._connection.close()
            if isinstance(error, OSError | ValueError):
                raise _ended_error() from error
            raise
        os.set_inheritable(listener, False)
        self._listener = listener
        answer = json.loads(message)
        self.names: list[str] = answer["names"]
        self.devices: list[str] = answer["devices"]
        self.place = _native.WorldPlace(
            len(self.names), answer["address"], answer["port"], answer["secret"], listener
        )
        atexit.register(self.stop)

    @property
    def is_stopped(self) -> bool:
        return self._connection.fileno() < 0

    def explain(self, error: Error) -> Error:
        """Returns the failure of a worker that made the join raise ``error``, or else ``error``."""
        with contextlib.suppress(OSError):
            self._connection.settimeout(_EXPLAIN_S)
            if message := self._connection.recv(_MAX_MESSAGE_BYTES):
                return Error(**json.loads(message)["error"])
        return error

    def stop(self) -> None:
        """Ends the workers, and waits a few seconds at most. Does nothing in a forked process."""
        if os.getpid() != self._owner or self.is_stopped:
            return
        atexit.unregister(self.stop)
        os.close(self._listener)
        with self._connection, contextlib.suppress(OSError):
            self._connection.shutdown(socket.SHUT_WR)  # forked loader workers may keep the socket open
            self._connection.settimeout(_STOP_S)
            while self._connection.recv(_MAX_MESSAGE_BYTES):
                pass
        if self._supervisor is not None:
            _end(self._supervisor, _STOP_S)


def start(hosts: Sequence[str] | str | os.PathLike[str]) -> StartedHosts:
    """Starts workers on ``hosts``: a host file, or a list of its lines in which a host may repeat.

    Returns when all have the script's versions and reach each other. Otherwise raises an ``Error`` of one
    line, with the host and a remedy. Ctrl-C interrupts it.
    """
    socket_name = f"millrace-{secrets.token_hex(8)}"
    request = {"script": os.getpid(), "socket": socket_name, "json": True} | _host_request(hosts)
    supervisor = subprocess.Popen(
        [_installation.PROGRAM, "internal-supervisor", json.dumps(request)],
        env=_installation.program_environment(),
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        start_new_session=True,  # Ctrl-C is for the script
    )
    try:
        with contextlib.suppress(OSError):  # OpenMP may have bound this thread; a refusal costs only speed
            os.sched_setaffinity(supervisor.pid, _native.usable_cpus())
        _await_ready(supervisor)
        return StartedHosts(socket_name, supervisor)
    except BaseException:
        _end(supervisor, 0)
        raise


def is_launched() -> bool:
    """Whether ``millrace run`` has started workers for this process. False in the script's children."""
    return os.environ.get(_SUPERVISOR_VARIABLE, "").startswith(f"{os.getpid()}:")


def launched() -> StartedHosts | None:
    """Returns the workers of ``millrace run``, the same object at every call, or None if there are none.

    The first call takes them out of standby. Raises once they have been stopped.
    """
    if not is_launched():
        return None
    hosts = _launched_hosts(os.environ[_SUPERVISOR_VARIABLE].partition(":")[2])
    if hosts.is_stopped:
        raise _ended_error()
    return hosts


@functools.cache
def _launched_hosts(socket_name: str) -> StartedHosts:
    return StartedHosts(socket_name)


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
