"""The native trainer of this process, and of the processes that it started."""

import contextlib
import json
from collections.abc import Mapping
from typing import Any

from torch import Tensor

from . import _native
from ._convert import Conversion
from ._data import Stream
from ._errors import Error
from ._events import Listener
from ._follower import NoStream
from ._processes import LocalProcesses


class Engine:
    def __init__(self, processes: int, listener: Listener) -> None:
        self._listener = listener
        self._others = LocalProcesses(processes, "millrace._follower:follow") if processes > 1 else None
        self._native: _native.Trainer | None = None
        self._tensors: dict[str, Tensor] = {}

    @property
    def running(self) -> bool:
        return self._native is not None and not self._native.is_closed()

    def start(
        self,
        config: Mapping[str, Any],
        training: Conversion,
        example: list[Tensor],
        optimizer_state: dict[str, Tensor],
        options: tuple[str, str, str],
    ) -> None:
        """``options`` are the run folder, the checkpoint to resume and the backend."""
        self._tensors = training.tensors
        example = [tensor.clone() for tensor in example]
        settings, manifest = json.dumps(config), json.dumps(training.manifest)
        rest = (example, optimizer_state, *options)
        place = None if self._others is None else self._others.place(0)
        self._native = _native.Trainer(settings, manifest, self._tensors, *rest, place, self._listener)
        if self._others is not None:
            self._others.send("start", settings, manifest, training.weights.portable(self._tensors), *rest)
            for process, connection in enumerate(self._others.connections, 1):
                connection.send(self._others.place(process))

    def set_graphs(self, conversion: Conversion) -> None:
        assert self._native is not None
        manifest = json.dumps(conversion.manifest)
        self._native.set_graphs(manifest, conversion.tensors)
        if self._others is not None:
            added = {name: tensor for name, tensor in conversion.tensors.items() if name not in self._tensors}
            self._others.send("set_graphs", manifest, conversion.weights.portable(added))

    def call(self, method: str, *arguments: Any) -> Any:
        """Calls a method of ``_native.Trainer`` in every process, and returns this one's result."""
        assert self._native is not None
        result = None
        with self._listener.native_call():
            if self._others is not None and self.running:
                try:
                    self._others.send(method, *map(_portable, arguments))
                except Error as error:
                    self._native.abort(error.message)
                    raise
            result = getattr(self._native, method)(*arguments)
        return result

    def abort(self, message: str) -> None:
        if self._native is not None:
            self._native.abort(message)

    def close(self) -> None:
        try:
            if self.running:
                self.call("close")
        finally:
            self._native = None
            others, self._others = self._others, None
            if others is not None:
                others.stop()

    def close_quietly(self) -> None:
        with contextlib.suppress(Error):
            self.close()


def _portable(argument: Any) -> Any:
    if isinstance(argument, list):  # pickling a view would send all of its storage
        return [item.detach().clone() if isinstance(item, Tensor) else item for item in argument]
    return NoStream() if isinstance(argument, Stream) else argument
