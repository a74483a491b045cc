"""One resident process of a study. A message holds a learner's setup, a method's name, and its arguments."""

import contextlib
import ctypes
import gc
import os
import sys
from multiprocessing.connection import Client, Connection

from .design import Setup


def _return_memory() -> None:
    """Gives a closed learner's memory back to the system, since all hosts share one machine's."""
    gc.collect()
    allocator = ctypes.CDLL(None)
    if hasattr(allocator, "MallocExtension_ReleaseFreeMemory"):  # tcmalloc
        allocator.MallocExtension_ReleaseFreeMemory()
    else:
        allocator.malloc_trim(0)


def serve(connection: Connection) -> None:
    os.environ["HF_HUB_OFFLINE"] = "1"  # a host reaches only the other hosts
    with contextlib.suppress(EOFError):
        from .learners import LEARNERS, Learner, preload  # after connecting, so that all jobs import at once

        learners: dict[Setup, Learner] = {}
        while True:
            setup, method, arguments = connection.recv()
            if method == "preload":
                preload(setup)
                connection.send(None)
                continue
            if setup not in learners:
                learners[setup] = LEARNERS[setup.side.system](setup)
            reply = getattr(learners[setup], method)(*arguments)
            if method == "close":
                del learners[setup]
                _return_memory()
            connection.send(reply)


if __name__ == "__main__":
    serve(Client(sys.argv[1]))  # it stays open until a traceback has reached the log
