"""Runs a module under torchrun, one process in each network namespace, and exchanges messages with it.

The module's argument is the path of a Unix socket. It answers each message, and ends when the socket closes.
"""

import contextlib
import os
import socket
import subprocess
import sys
import time
from multiprocessing.connection import Connection, wait
from pathlib import Path
from typing import Any

from .allocator import find_tcmalloc
from .link import ADDRESSES, DEVICE
from .processes import RunError

TIMEOUT_S = 600


def _stop(launcher: "subprocess.Popen[bytes]") -> None:
    """SIGTERM comes first, because only torchrun can end its worker, which has a session of its own."""
    for patience_s, escalate in ((15, launcher.terminate), (45, launcher.kill)):
        try:
            launcher.wait(patience_s)
        except subprocess.TimeoutExpired:
            escalate()


class TorchrunJob:
    def __init__(self, module: str, spaces: list[str], port: int, folder: Path, tcmalloc: bool) -> None:
        self._module, self._spaces, self._port, self._folder = module, spaces, port, folder
        paths = [str(Path(__file__).absolute().parents[1]), os.environ.get("PYTHONPATH", "")]
        self._variables = os.environ | {
            "GLOO_SOCKET_IFNAME": DEVICE,
            "OMP_NUM_THREADS": "1",
            "MILLRACE_CACHE": str(folder / "cache"),
            "PYTHONPATH": os.pathsep.join(filter(None, paths)),
        }
        if tcmalloc:
            self._variables["LD_PRELOAD"] = find_tcmalloc()
        self._launchers: list[subprocess.Popen[bytes]] = []
        self._connections: list[Connection] = []

    def __enter__(self) -> "TorchrunJob":
        with contextlib.ExitStack() as stack, socket.socket(socket.AF_UNIX) as server:
            server.bind(str(self._folder / "socket"))
            server.listen()
            for node in range(len(self._spaces)):
                self._launchers.append(self._launch(node))
                stack.callback(_stop, self._launchers[-1])
            for _ in self._spaces:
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

    def _launch(self, node: int) -> "subprocess.Popen[bytes]":
        command = ["ip", "netns", "exec", self._spaces[node], sys.executable, "-m", "torch.distributed.run"]
        command += [f"--nnodes={len(self._spaces)}", f"--node-rank={node}", f"--master-addr={ADDRESSES[0]}"]
        command += [f"--master-port={self._port}", "-m", self._module, str(self._folder / "socket")]
        with (self._folder / "log").open("a") as log:
            return subprocess.Popen(command, cwd=self._folder, env=self._variables, stdout=log, stderr=log)

    def _await(self, source: Any) -> None:
        deadline = time.monotonic() + TIMEOUT_S
        while not wait([source], 1):
            if any(launcher.poll() is not None for launcher in self._launchers):
                raise self._failure("torchrun ended early")
            if time.monotonic() > deadline:
                raise self._failure(f"no answer within {TIMEOUT_S} s")

    def _failure(self, reason: str) -> RunError:
        return RunError(f"{reason}:\n{(self._folder / 'log').read_text(errors='replace')}")
