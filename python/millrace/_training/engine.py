"""The native trainer of this process, and of the processes that it started."""

import contextlib
import json
import threading
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

from torch import Tensor

from .. import _native
from .._convert import Conversion
from .._convert.ir.graph import Json
from .._errors import Error
from .._events import Listener, is_loss
from .._processes import LocalProcesses
from .data.data import Stream
from .follower import NoStream

_FOLLOWER = "millrace._training.follower:follow"


class Engine:
    """``launched``: a launcher has started the processes, and each runs the script."""

    def __init__(
        self, processes: int, launched: bool, listener: Listener, run_dir: str, resume: str, backend: str
    ) -> None:
        self.processes, self.launched, self.run_dir, self.resume = processes, launched, run_dir, resume
        self._listener, self._backend = listener, backend
        self._others = LocalProcesses(processes, _FOLLOWER) if processes > 1 and not launched else None
        self._float32_mode: list[int] = []  # that the others have
        self._native: _native.Trainer | None = None
        self._tensors: dict[str, Tensor] = {}
        self.shared_error: Error | None = None  # the last one that all processes have raised
        self._caller: int | None = None  # the thread that is in a native call
        self.restarts = 0
        # Gets the loss of a process and the method that met it. Returns whether to restart and repeat that.
        self.prepare_restart: Callable[[Error, str], bool] = lambda error, method: False
        self._is_stopping = False  # the user has ended the call that failed last
        # What a restart gives the new workers:
        self._model: tuple[str, Conversion, list[Tensor]] | None = None
        self._graphs: dict[str, tuple[Conversion, str]] = {}  # by purpose
        self._has_own_update = False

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
        self._tensors, self._model = training.tensors, (json.dumps(config), training, example)
        self._create(state, self.run_dir, self.resume)

    def _create(self, state: dict[str, Tensor], run_dir: str, resume: str, cause: str = "") -> None:
        assert self._model is not None
        settings, training, example = self._model
        manifest, attempt = json.dumps(training.manifest), (self._backend, self.restarts, cause)
        rest = (example, state, run_dir, resume, self._backend)
        place = None if self._others is None else self._others.place(0, *attempt)
        self._native = _native.Trainer(settings, manifest, self._tensors, *rest, place, self._listener)
        if self._others is not None:
            self._send("start", (settings, manifest, training.weights.portable(self._tensors), *rest))
            for process, connection in enumerate(self._others.connections, 1):
                with contextlib.suppress(OSError):  # the next message reports it
                    connection.send(self._others.place(process, *attempt))

    def replace(
        self, config: Mapping[str, Any], training: Conversion, example: list[Tensor], state: dict[str, Tensor]
    ) -> None:
        """Like ``start``, for a run that goes on."""
        self._tensors = training.tensors
        manifest = json.dumps(training.manifest)
        self.call("replace_model", json.dumps(config), manifest, self._tensors, example, state)
        self._model, self._graphs = (json.dumps(config), training, example), {}
        self.call("steps_done")

    def start_external(self, config: Mapping[str, Any], placeholder: Json, example: list[Tensor]) -> None:
        """Starts or continues the run in this process alone, with steps that the listener makes."""
        self._tensors, self._model, self._graphs = {}, None, {}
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
        self._with_restarts("set_graphs", lambda: self._give_graphs(conversion, manifest))
        self._graphs[conversion.manifest["purpose"]] = (conversion, manifest)

    def _give_graphs(self, conversion: Conversion, manifest: str) -> None:
        added = {name: tensor for name, tensor in conversion.tensors.items() if name not in self._tensors}
        if conversion.manifest["purpose"] == "train":
            self._call_once("set_training_graphs", manifest, added)
            return
        self.native.set_graphs(manifest, conversion.tensors)
        if self._others is not None and not self.in_call:
            self._send("set_graphs", (manifest, conversion.weights.portable(added)))

    def call(self, method: str, *arguments: Any) -> Any:
        """Calls a method of ``_native.Trainer`` in every process, and returns this one's result."""
        result = self._with_restarts(method, lambda: self._call_once(method, *arguments))
        if method == "use_own_update":
            (self._has_own_update,) = arguments
        return result

    def continue_without(self, processes: Iterable[int]) -> None:
        if self._others is not None:
            self._others.kill(processes)

    def _with_restarts(self, method: str, work: Callable[[], Any]) -> Any:
        cause = None
        while True:
            try:
                if cause is not None:
                    self._restart(cause)
                return work()
            except Error as error:
                has_ended = self._others is not None and not (self.in_call or self.running)
                is_wanted = has_ended and is_loss(error) and not self._is_stopping
                if not (is_wanted and self.prepare_restart(error, method)):
                    raise
                cause = error.message

    def _restart(self, cause: str) -> None:
        """Replaces all other processes, and resumes from the run folder."""
        assert self._others is not None
        self.restarts += 1
        self._others.kill(range(self.processes))
        self._others.stop()
        self._others, self._float32_mode = LocalProcesses(self.processes, _FOLLOWER), []
        self._create({}, str(self._listener.run_dir), "auto", cause)
        self._call_once("steps_done")
        self._call_once("use_own_update", self._has_own_update)
        for conversion, manifest in self._graphs.values():
            self._give_graphs(conversion, manifest)

    def _call_once(self, method: str, *arguments: Any) -> Any:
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
                self._is_stopping = self._listener.is_stopping and not self.running
                raise
            finally:
                self._caller = None
        return result

    def _send(self, method: str, arguments: Sequence[Any]) -> None:
        if self._others is not None and self.running:
            try:
                if (mode := _native.float32_mode()) != self._float32_mode:
                    self._others.send("set_float32_mode", mode)
                    self._float32_mode = mode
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
            self._native, self._model, self._graphs = None, None, {}
            others, self._others = self._others, None
            if others is not None:
                others.stop()


def _portable(argument: Any) -> Any:
    if isinstance(argument, list):  # pickling a view would send all of its storage
        return [item.detach().to("cpu", copy=True) if isinstance(item, Tensor) else item for item in argument]
    return NoStream() if isinstance(argument, Stream) else argument
