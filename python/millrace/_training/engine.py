"""The native trainer of this process, and of the processes that it started."""

import json
import threading
from collections.abc import Callable
from typing import Concatenate, ParamSpec, TypeVar

from torch import Tensor

from .. import _native
from .._convert import Conversion
from .._errors import Error, is_process_loss
from .._formats.documents import RunConfig
from .._reports.events import Event, Listener
from .data.data import Stream
from .local_workers import LocalWorkers

P = ParamSpec("P")
R = TypeVar("R")
NativeMethod = Callable[Concatenate[_native.Trainer, P], R]


class Engine:
    """Makes native calls in all processes. With ``launched``, each runs the script and makes its own."""

    def __init__(
        self, processes: int, launched: bool, listener: Listener, run_dir: str, backend: str
    ) -> None:
        self.processes, self.launched, self.run_dir, self.backend = processes, launched, run_dir, backend
        self._listener = listener
        # Both are set by ResumePoint, the second once a launcher's processes have met.
        self.resume = ""
        self.world: _native.LaunchedWorld | None = None
        self._others = LocalWorkers(processes) if processes > 1 and not launched else None
        self._float32_mode: list[int] = []  # as last sent to the workers
        self._native: _native.Trainer | None = None
        self._tensors: dict[str, Tensor] = {}
        self.shared_error: Error | None = None  # the last one that all processes have raised
        self._caller: int | None = None  # the thread that is in a native call
        self.restarts = 0
        # Called with the error and the name of a call that lost a process. True restarts and repeats it.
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
        """This process's trainer, for the methods that involve no other process."""
        assert self._native is not None
        return self._native

    def start(
        self, config: RunConfig, training: Conversion, example: list[Tensor], state: dict[str, Tensor]
    ) -> None:
        """Creates the native trainers. ``state`` is the optimizer's."""
        self._tensors, self._model = training.tensors, (json.dumps(config), training, example)
        self._create(state, self.run_dir, self.resume)

    def _create(self, state: dict[str, Tensor], run_dir: str, resume: str, cause: str = "") -> None:
        assert self._model is not None
        settings, training, example = self._model
        manifest, rest = json.dumps(training.manifest), (example, state, run_dir, resume, self.backend)
        place = self.world if self._others is None else self._others.place(self.backend, self.restarts, cause)
        self._native = _native.Trainer(settings, manifest, self._tensors, *rest, place, self._listener)
        if self._others is not None:
            tensors = training.weights.portable(self._tensors)
            self._send("start", settings, manifest, tensors, *rest, place)

    def replace(
        self, config: RunConfig, training: Conversion, example: list[Tensor], state: dict[str, Tensor]
    ) -> None:
        """Gives the running trainers another model. The arguments are those of ``start``."""
        self._tensors = training.tensors
        manifest = json.dumps(training.manifest)
        self.call(_native.Trainer.replace_model, json.dumps(config), manifest, self._tensors, example, state)
        self._model, self._graphs = (json.dumps(config), training, example), {}
        self.call(_native.Trainer.steps_done)

    def start_external(self, config: RunConfig, name: str) -> None:
        """Starts or continues the run in this process alone, with steps that the listener makes."""
        self._tensors, self._model, self._graphs = {}, None, {}
        self._send("close")
        others, self._others, self.processes = self._others, None, 1
        try:
            if self.running:
                self.call(_native.Trainer.use_external_model, json.dumps(config), name)
            else:
                self._native = _native.Trainer.external(
                    json.dumps(config), name, self.run_dir, self.resume, self._listener
                )
        finally:
            if others is not None:
                others.stop()

    def set_graphs(self, conversion: Conversion, manifest: str) -> None:
        self._with_restarts("set_graphs", lambda: self._give_graphs(conversion, manifest))
        self._graphs[conversion.manifest["purpose"]] = (conversion, manifest)

    def _give_graphs(self, conversion: Conversion, manifest: str) -> None:
        added = {name: tensor for name, tensor in conversion.tensors.items() if name not in self._tensors}
        if conversion.manifest["purpose"] == "train":
            self._call_once(_native.Trainer.set_training_graphs, manifest, added)
            return
        self.native.set_graphs(manifest, conversion.tensors)
        if self._others is not None and not self.in_call:
            self._send("set_graphs", manifest, conversion.weights.portable(added))

    def call(self, method: NativeMethod[P, R], *args: P.args, **kwargs: P.kwargs) -> R:
        """Calls a method of ``_native.Trainer`` in every process, and returns this one's result."""
        return self._with_restarts(method.__name__, lambda: self._call_once(method, *args, **kwargs))

    def use_own_update(self) -> None:
        """From now on, also after a restart, the listener makes the updates."""
        self.call(_native.Trainer.use_own_update, True)
        self._has_own_update = True

    def follow_recovery(self, event: Event) -> None:
        """Drops the processes that a recovery has left out, and counts a restart of the survivors."""
        if "lost_processes" in event:
            if self._others is not None:
                self._others.kill(event.lost_processes)
            self.restarts += event.method == "restart"

    def _with_restarts(self, method: str, work: Callable[[], R]) -> R:
        cause = None
        while True:
            try:
                if cause is not None:
                    self._restart(cause)
                return work()
            except Error as error:
                has_ended = self._others is not None and not (self.in_call or self.running)
                is_wanted = has_ended and is_process_loss(error) and not self._is_stopping
                if not (is_wanted and self.prepare_restart(error, method)):
                    raise
                cause = error.message

    def _restart(self, cause: str) -> None:
        """Replaces all other processes, and resumes from the run folder."""
        assert self._others is not None
        self.restarts += 1
        self._others.kill(range(self.processes))
        self._others.stop()
        self._others, self._float32_mode = LocalWorkers(self.processes), []
        self._create({}, str(self._listener.run_dir), "auto", cause)
        self._call_once(_native.Trainer.steps_done)
        self._call_once(_native.Trainer.use_own_update, self._has_own_update)
        for conversion, manifest in self._graphs.values():
            self._give_graphs(conversion, manifest)

    def _call_once(self, method: NativeMethod[P, R], *args: P.args, **kwargs: P.kwargs) -> R:
        if self.in_call:  # from a callback: the native trainer passes it on
            with self._listener.nested_call():
                result = method(self.native, *args, **kwargs)
            return result
        with self._listener.native_call():
            if self._others is not None:  # they receive a state and a stream's rows through the backend
                own = () if method is _native.Trainer.load_state else args
                sent: list[object] = ["stream" if isinstance(each, Stream) else each for each in own]
                if method is _native.Trainer.replace_model and self._model is not None:
                    sent[2] = self._model[1].weights.portable(self._tensors)
                self._send(method.__name__, *sent)
            self._caller = threading.get_ident()
            try:
                result = method(self.native, *args, **kwargs)
            except Error as error:
                self.shared_error = error if self.launched else None
                self._is_stopping = self._listener.is_stopping and not self.running
                raise
            finally:
                self._caller = None
        return result

    def _send(self, call: str, *arguments: object) -> None:
        if self._others is not None and self.running:
            try:
                if (mode := _native.float32_mode()) != self._float32_mode:
                    self._others.send("set_float32_mode", mode)
                    self._float32_mode = mode
                self._others.send(call, *arguments)
            except Error as error:
                self.native.abort(error.message)
                raise

    def abort(self, message: str) -> None:
        if self._native is not None:
            self._native.abort(message)
        elif self.world is not None:
            self.world.abort(message)
        self.world = None

    def close(self) -> None:
        try:
            if self.running:
                self.call(_native.Trainer.close)
            elif self._native is None and self.world is not None:
                self.world.close()
        finally:
            self._native, self.world, self._model, self._graphs = None, None, None, {}
            others, self._others = self._others, None
            if others is not None:
                others.stop()
