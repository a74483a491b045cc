"""The native trainer of this process, and of the processes that it started."""

import json
import threading
from collections.abc import Mapping, Sequence
from typing import Any

from torch import Tensor

from .. import _native
from .._convert import Conversion
from .._convert.graph import Json
from .._errors import Error
from .._events import Listener
from .._processes import LocalProcesses
from .data import Stream
from .follower import NoStream


class Engine:
    """``launched``: a launcher has started the processes, and each runs the script."""

    def __init__(
        self, processes: int, launched: bool, listener: Listener, run_dir: str, resume: str, backend: str
    ) -> None:
        self.processes, self.launched, self.run_dir, self.resume = processes, launched, run_dir, resume
        self._listener, self._backend = listener, backend
        starts_others = processes > 1 and not launched
        self._others = (
            LocalProcesses(processes, "millrace._training.follower:follow") if starts_others else None
        )
        self._native: _native.Trainer | None = None
        self._tensors: dict[str, Tensor] = {}
        self.shared_error: Error | None = None  # the last one that all processes have raised
        self._caller: int | None = None  # the thread that is in a native call

    @property
    def running(self) -> bool:
        return self._native is not None and not self._native.is_closed()

    @property
    def in_call(self) -> bool:
        return self._caller is not None

    @property
    def is_busy_elsewhere(self) -> bool:
        return self._caller not in (None, threading.get_ident())

    @property
    def native(self) -> _native.Trainer:
        """For the methods that involve no other process."""
        assert self._native is not None
        return self._native

    def start(
        self, config: Mapping[str, Any], training: Conversion, example: list[Tensor], state: dict[str, Tensor]
    ) -> None:
        """``state`` is the optimizer's."""
        self._tensors = training.tensors
        settings, manifest = json.dumps(config), json.dumps(training.manifest)
        rest = (example, state, self.run_dir, self.resume, self._backend)
        place = None if self._others is None else self._others.place(0)
        self._native = _native.Trainer(settings, manifest, self._tensors, *rest, place, self._listener)
        if self._others is not None:
            self._others.send("start", settings, manifest, training.weights.portable(self._tensors), *rest)
            for process, connection in enumerate(self._others.connections, 1):
                connection.send(self._others.place(process))

    def replace(
        self, config: Mapping[str, Any], training: Conversion, example: list[Tensor], state: dict[str, Tensor]
    ) -> None:
        """Like ``start``, for a run that goes on."""
        self._tensors = training.tensors
        manifest = json.dumps(training.manifest)
        self.call("replace_model", json.dumps(config), manifest, self._tensors, example, state)
        self.call("steps_done")

    def start_external(self, config: Mapping[str, Any], placeholder: Json, example: list[Tensor]) -> None:
        """Starts or continues the run in this process alone, with steps that the listener makes."""
        self._tensors = {}
        arguments = (json.dumps(config), json.dumps(placeholder), self._tensors, example, self._tensors)
        self._send("close", ())
        others, self._others, self.processes = self._others, None, 1
        try:
            if self.running:
                self.native.use_external_model()
                self.call("replace_model", *arguments)
            else:
                self._native = _native.Trainer(
                    *arguments, self.run_dir, self.resume, "", None, self._listener
                )
                self.native.use_external_model()
        finally:
            if others is not None:
                others.stop()

    def set_graphs(self, conversion: Conversion, manifest: str) -> None:
        added = {name: tensor for name, tensor in conversion.tensors.items() if name not in self._tensors}
        if conversion.manifest["purpose"] == "train":
            self.call("set_training_graphs", manifest, added)
            return
        self.native.set_graphs(manifest, conversion.tensors)
        if self._others is not None and not self.in_call:
            self._others.send("set_graphs", manifest, conversion.weights.portable(added))

    def call(self, method: str, *arguments: Any) -> Any:
        """Calls a method of ``_native.Trainer`` in every process, and returns this one's result."""
        result = None
        if self.in_call:  # from a callback: the native trainer passes it on
            with self._listener.nested_call():
                result = getattr(self.native, method)(*arguments)
            return result
        with self._listener.native_call():
            self._send(method, [{}] if method == "load_state" else arguments)
            self._caller = threading.get_ident()
            try:
                result = getattr(self.native, method)(*arguments)
            except Error as error:
                self.shared_error = error if self.launched else None
                raise
            finally:
                self._caller = None
        return result

    def _send(self, method: str, arguments: Sequence[Any]) -> None:
        if self._others is not None and self.running:
            try:
                self._others.send(method, *map(_portable, arguments))
            except Error as error:
                self.native.abort(error.message)
                raise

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


def _portable(argument: Any) -> Any:
    if isinstance(argument, list):  # pickling a view would send all of its storage
        return [item.detach().clone() if isinstance(item, Tensor) else item for item in argument]
    return NoStream() if isinstance(argument, Stream) else argument
