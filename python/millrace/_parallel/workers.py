"""The ranks of a parallelized model: threads of this process, and of the processes that it started."""

import itertools
import os
import threading
import weakref
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from .. import _native
from .._errors import Error
from .followers import Followers
from .layout import Layout
from .shared_memory import SharedWeights

_numbers = itertools.count()


class Workers:
    """Hold ``lock`` while using them. After a lost process or a timeout, the next call starts new ones."""

    def __init__(self, layout: Layout, model: torch.nn.Module) -> None:
        self.lock = threading.RLock()
        self.is_closed = False
        self.runner: _native.Runner | None = None
        self.generation = 0
        self._layout, self._pid = layout, os.getpid()
        self._weights = SharedWeights(model) if layout.processes > 1 else None
        self._followers = self._new_followers()  # they import PyTorch while the model converts

    def _new_followers(self) -> Followers | None:
        layout = self._layout
        return None if self._weights is None else Followers(layout.processes, self._weights, layout.timeout_s)

    def why_unavailable(self) -> str:
        if os.getpid() != self._pid:
            return "it is called in a forked process, which has no workers"
        return "the model was released" if self.is_closed else ""

    def load(self, graphs: Any, tensors: dict[str, Tensor], plan: str) -> "Loaded":
        if self.runner is None:
            config = self._layout.runner_config
            self._followers = self._followers or self._new_followers()
            try:
                self.runner = (
                    self._followers.join(config) if self._followers else _native.Runner(config, None)
                )
            except BaseException:
                self._stop()
                raise
        loaded = Loaded(self, self.runner.load(graphs, tensors, plan))
        self.everywhere(lambda runner: None, "load", loaded.number, graphs, tensors, plan)
        return loaded

    def number_for(self, owner: object) -> int:
        """Under which the other processes keep their part of ``owner`` while it lives."""
        number = next(_numbers)
        if self._followers is not None:
            weakref.finalize(owner, self._followers.dropped.append, number)
        return number

    def everywhere(self, local: Callable[[Any], Any], method: str, *arguments: Any) -> list[Any]:
        """The results of ``local`` on this process's runner, and of the others' ``method``."""
        try:
            if self._followers is not None:
                self._followers.send(method, *arguments)
            try:
                found = [local(self.runner)]
            except Error as error:
                if error.code in ("peer-lost", "timeout"):
                    raise
                found = [Error(error.message, code=error.code)]
            found += self._followers.replies() if self._followers else []
        except BaseException:  # Ctrl-C too: the processes would no longer agree on what comes next
            self._stop()
            raise
        for failure in (each for each in found if isinstance(each, Error)):
            if failure.code in ("peer-lost", "timeout"):
                self._stop()
            raise Error(failure.message, code=failure.code)
        return found

    def _stop(self) -> None:
        followers, self._followers = self._followers, None
        self.generation += 1
        if followers is not None:
            followers.stop()
        self.runner = None

    def return_weights(self) -> None:
        if self._weights is not None:
            self._weights.move_back()

    def close(self) -> None:
        if not self.why_unavailable():
            with self.lock:
                self.is_closed, self._weights = True, None
                self._stop()
            torch.set_num_threads(torch.get_num_threads())  # ranks set the default of new threads to 1


class Loaded:
    """A program on the workers."""

    def __init__(self, workers: Workers, native: _native.Program) -> None:
        self.workers, self.native = workers, native
        self.number, self._generation = workers.number_for(self), workers.generation

    @property
    def is_usable(self) -> bool:
        return self._generation == self.workers.generation


class Pending:
    """A call on the workers, which keep its activations while this lives."""

    def __init__(
        self, program: Loaded, tensors: dict[str, Tensor], inputs: list[Tensor], parts: list[int], seed: int
    ) -> None:
        self._workers = program.workers
        self._native = _native.Call(program.native, tensors, inputs, parts, seed)
        self._number = self._workers.number_for(self)
        self._start: Any = (program.number, tensors, inputs, parts, seed)

    def run(self, phase: _native.Phase, gradients: list[list[Tensor | None]]) -> tuple[Any, Any, Any]:
        """As ``Runner.run``, of all processes. Only the weights' gradients outlast the next call."""
        start, self._start = self._start, None
        (outputs, of_weights, of_inputs), *others = self._workers.everywhere(
            lambda runner: runner.run(self._native, phase, gradients),
            "run",
            self._number,
            start,
            phase,
            gradients,
        )
        for their_outputs, their_weights, their_inputs in others:
            outputs |= their_outputs
            for name, term in their_weights.items():
                of_weights[name] = of_weights[name].add_(term) if name in of_weights else term.clone()
            for key, term in their_inputs.items():
                of_inputs[key] = of_inputs[key] + term if key in of_inputs else term
        return outputs, of_weights, of_inputs
