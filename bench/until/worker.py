"""One resident process of a study. A message holds a learner's setup, a method's name, and its arguments."""

import contextlib
import os
import sys
from multiprocessing.connection import Client, Connection

from .studies import Setup


def serve(connection: Connection) -> None:
    os.environ["HF_HUB_OFFLINE"] = "1"  # a host reaches only the other host
    with contextlib.suppress(EOFError):
        from .learners import LEARNERS, Learner  # after connecting, so that all jobs import at once

        learners: dict[Setup, Learner] = {}
        while True:
            setup, method, arguments = connection.recv()
            if setup not in learners:
                learners[setup] = LEARNERS[setup.side.system](setup)
            connection.send(getattr(learners[setup], method)(*arguments))
            if method == "close":
                del learners[setup]


if __name__ == "__main__":
    serve(Client(sys.argv[1]))  # it stays open until a traceback has reached the log
