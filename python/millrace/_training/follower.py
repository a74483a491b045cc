"""The main loop of a trainer's other local processes, which repeat the native calls of process 0."""

import contextlib
from multiprocessing.connection import Connection

from torch import Tensor

from .. import _native
from .._errors import Error
from .._events import Listener
from .._mapped import resolve
from .._processes import messages


class NoStream:
    """In place of a stream: the other processes receive their rows from process 0."""

    def length(self) -> int:
        return 0


def follow(connection: Connection) -> None:
    """Its errors reach process 0 through the backend."""
    trainer = None
    tensors: dict[str, Tensor] = {}
    for method, arguments in messages(connection):
        with contextlib.suppress(Error):
            if method == "start":
                place, tensors = connection.recv(), resolve(arguments[2])
                arguments = (*arguments[:2], tensors, *arguments[3:], place, Listener())
                trainer = _native.Trainer(*arguments)
            elif method == "set_float32_mode":
                _native.set_float32_mode(*arguments)
            elif method == "set_graphs" and trainer is not None:
                trainer.set_graphs(arguments[0], tensors | resolve(arguments[1]))
            else:
                tensors = arguments[2] if method == "replace_model" else tensors
                getattr(trainer, method)(*arguments)
