"""Runs scripts in forks of a server that has imported PyTorch, which takes longer than most tests.

`[*python(), script, ...]` replaces `[sys.executable, script, ...]`. That command hands its arguments,
environment, folder and streams to a fork, and exits with the fork's status. If it is killed, so is the fork.

PyTorch has one thread there, and all forks have one hash seed. So tests of start-up, of variables that an
import reads, or of agreement between processes need a new interpreter. With --full, every script gets one.
"""

import atexit
import functools
import json
import os
import runpy
import select
import signal
import socket
import subprocess
import sys
import tempfile
from pathlib import Path

STREAMS = [0, 1, 2]
MOST_REQUEST_BYTES = 1 << 20


def python(**variables):
    """The start of the command. `variables` are those that loading reads, such as LD_PRELOAD."""
    if os.environ.get("MILLRACE_FULL") == "1":
        return [sys.executable]
    return [sys.executable, "-I", "-S", __file__, "request", _start_server(**variables)]


@functools.cache
def _start_server(**variables):
    """Returns the path of its socket. The server ends with this process, which holds its input open."""
    folder = tempfile.TemporaryDirectory()
    atexit.register(folder.cleanup)
    path, (reader, _writer) = f"{folder.name}/socket", os.pipe()
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
        listener.bind(path)
        listener.listen()
        subprocess.run(
            [sys.executable, __file__, "serve", str(listener.fileno())],
            env=os.environ | variables | {"OMP_NUM_THREADS": "1"},  # a fork cannot use OpenMP's threads
            cwd="/",
            stdin=reader,
            pass_fds=[listener.fileno()],
            check=True,
        )
    os.close(reader)
    return path


def _request(path, *argv):
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as server:
        server.connect(path)
        socket.send_fds(server, [json.dumps([argv, dict(os.environ), str(Path.cwd())]).encode()], STREAMS)
        status = int(server.recv(16))
    sys.exit(status if status >= 0 else f"{argv[0]} was ended by {signal.Signals(-status).name}")


def _serve(descriptor):
    from preloading import TORCH, TRANSFORMERS, preload

    if os.fork():  # the server is nobody's child, because some tests count their children
        return
    preload(TORCH, "millrace._api.trainer")
    if "LD_PRELOAD" in os.environ:  # most scripts on simulated GPUs use it
        preload(TRANSFORMERS)
    with socket.socket(fileno=int(descriptor)) as listener:
        request = _fork_for_requests(listener)
    _run_script(*request)


def _fork_for_requests(listener):
    """Returns only in a fork, with its request and streams."""
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    while sys.stdin not in select.select([listener, sys.stdin], [], [])[0]:
        with listener.accept()[0] as client:
            if os.fork() == 0:
                signal.signal(signal.SIGCHLD, signal.SIG_DFL)
                text, streams, _, _ = socket.recv_fds(client, MOST_REQUEST_BYTES, len(STREAMS))
                if script := os.fork():
                    _watch(script, client)
                return *json.loads(text), streams
    os._exit(0)


def _watch(script, client):
    """Sends the script's status to the client, or kills the script if the client ends first. Then exits."""
    try:
        if client in select.select([client, os.pidfd_open(script)], [], [])[0]:
            os.kill(script, signal.SIGKILL)
        client.send(b"%d" % os.waitstatus_to_exitcode(os.waitpid(script, 0)[1]))
    finally:
        os._exit(0)


def _run_script(argv, environment, folder, streams):
    import numpy
    import torch

    for stream, number in zip(streams, STREAMS, strict=True):
        os.dup2(stream, number)
        os.close(stream)
    os.chdir(folder)
    os.environ.clear()
    os.environ.update(environment)
    torch.default_generator.seed()
    numpy.random.seed()
    sys.argv[:] = argv
    sys.path[0] = str(Path(argv[0]).resolve().parent)
    runpy.run_path(argv[0], run_name="__main__")


if __name__ == "__main__":
    {"request": _request, "serve": _serve}[sys.argv[1]](*sys.argv[2:])
