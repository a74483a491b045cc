"""Starts, commands and ends a trainer's worker processes on this host.

Process 0 is the user's. The others run no Python, so a script needs no ``__main__`` guard and a notebook
works too. millrace/api/trainer_worker.h describes the messages.
"""

import contextlib
import json
import math
import secrets
import socket
import struct
import subprocess
from collections.abc import Iterable, Mapping

import torch
from torch import Tensor

from .._errors import Error
from .._formats.documents import Place
from .._launch.cpus import cpus_for_children, set_cpus
from .._system.installation import PROGRAM, program_environment
from .._tensors.mapped import InFile, ReadOnlyBytes

_EXIT_S = 10


def _dense_strides(tensor: Tensor) -> tuple[int, ...]:
    """Keeps the order of the dimensions in memory, on which a kernel's rounding may depend."""
    return torch.empty_like(tensor.detach(), device="meta").stride()


def _encoded(argument: object, tensors: list[Tensor]) -> object:
    """Returns the argument for JSON, and appends the tensors whose bytes must follow."""
    if isinstance(argument, Tensor):
        tensors.append(argument)
        dtype, strides = str(argument.dtype).removeprefix("torch."), _dense_strides(argument)
        return {"dtype": dtype, "shape": list(argument.shape), "strides": strides}
    if isinstance(argument, InFile | ReadOnlyBytes):
        return argument._asdict()
    if isinstance(argument, Mapping):
        return {key: _encoded(each, tensors) for key, each in argument.items()}
    if isinstance(argument, list | tuple):
        return [_encoded(each, tensors) for each in argument]
    return str(argument) if isinstance(argument, float) and not math.isfinite(argument) else argument


def _bytes_of(tensor: Tensor) -> memoryview:
    dense = torch.empty_strided(tensor.shape, _dense_strides(tensor), dtype=tensor.dtype, device="cpu")
    return dense.copy_(tensor.detach()).as_strided([dense.numel()], [1]).view(torch.uint8).numpy().data


class LocalWorkers:
    """Starts processes 1 to ``count - 1``."""

    def __init__(self, count: int) -> None:
        self._listener = socket.create_server(("127.0.0.1", 0))
        self._listener.setblocking(False)
        self._count, self._secret = count, secrets.token_hex()
        self._children: dict[int, tuple[subprocess.Popen[bytes], socket.socket]] = {}
        self._tolerates_losses = False
        program = PROGRAM.with_name("millrace-torch")
        for process in range(1, count):
            ours, theirs = socket.socketpair()
            for end in ours, theirs:
                end.setblocking(True)  # whatever the program's default timeout
            with theirs:
                child = subprocess.Popen(
                    [program, "internal-trainer-worker", str(process), str(theirs.fileno())],
                    env=program_environment() | {"OMP_NUM_THREADS": "1"},
                    stdin=subprocess.DEVNULL,
                    pass_fds=[theirs.fileno()],
                    start_new_session=True,  # Ctrl-C is for process 0, which stops the others after a step
                )
            set_cpus(child.pid, cpus_for_children())
            self._children[process] = (child, ours)

    def place(self, backend: str, restarts: int, cause: str) -> Place:
        """Returns the place of process 0 in the job, from which the workers derive theirs."""
        port, listener = self._listener.getsockname()[1], self._listener.fileno()
        return (0, self._count, port, listener, self._secret, backend or "gloo", restarts, cause)

    def tolerate_losses(self, timeout_s: float) -> None:
        """From now on, a process that takes no command in time is killed. The backend reports the loss."""
        self._tolerates_losses = True
        for _, ours in self._children.values():
            if ours.fileno() >= 0:
                ours.setsockopt(
                    socket.SOL_SOCKET, socket.SO_SNDTIMEO, struct.pack("ll", math.ceil(timeout_s), 0)
                )

    def send(self, call: str, *arguments: object) -> None:
        """Has every worker make a call. There is no reply."""
        tensors: list[Tensor] = []
        self._broadcast(_header(call, _encoded(arguments, tensors)))
        for tensor in tensors:
            self._broadcast(_bytes_of(tensor))

    def _broadcast(self, part: bytes | memoryview) -> None:
        for process, (child, ours) in self._children.items():
            try:
                ours.sendall(part)
            except OSError as error:
                if self._tolerates_losses:
                    child.kill()
                    ours.close()  # or each later part would wait again
                    continue
                with contextlib.suppress(subprocess.TimeoutExpired):
                    child.wait(_EXIT_S)
                raise Error(
                    f"process {process} has ended with status {child.returncode}", code="peer-lost"
                ) from error

    def kill(self, processes: Iterable[int]) -> None:
        """Kills these processes, and leaves them out of later commands."""
        for process in self._children.keys() & processes:
            child, ours = self._children.pop(process)
            ours.close()
            child.kill()
            with contextlib.suppress(subprocess.TimeoutExpired):
                child.wait(_EXIT_S)

    def stop(self) -> None:
        for _, ours in self._children.values():
            with contextlib.suppress(OSError):  # forked loader workers may keep the socket open
                ours.sendall(_header("exit", []))
            ours.close()
        for child, _ in self._children.values():
            try:
                child.wait(_EXIT_S)
            except subprocess.TimeoutExpired:
                child.kill()
                child.wait()
        self._children.clear()
        self._listener.close()


def _header(call: str, arguments: object) -> bytes:
    text = json.dumps({"call": call, "arguments": arguments}).encode()
    return struct.pack("Q", len(text)) + text
