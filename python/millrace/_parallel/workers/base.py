"""What a parallelized model needs of its workers, wherever they are."""

import contextlib
import os
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Protocol, TypeVar

import torch
from torch import Tensor

from ... import _native
from ..._convert.calls.computation import Computation
from ..._convert.calls.conversion import AsPlaced
from ..._convert.calls.graphs import CallGraphs, CallResult
from ..._errors import Error, invalid, is_process_loss, warn
from ..._script.memory import OptimizerNeeds, OptimizerWatch
from ..._tensors.mapped import watch_sharing
from ..layout import CallPlan, Layout
from ..reporting.timeline import Lane

_R = TypeVar("_R")
Gradients = list[list[Tensor | None]]  # by microbatch and output


class PendingCall(Protocol):
    """A call on the workers, which keep its activations while this lives."""

    sizes: list[int]  # the samples of each microbatch
    runs_on_caller: bool  # on its thread and OpenMP team
    traces: list[object]  # of the last phase; this and the next are as in PhaseTrace
    lanes: Mapping[int, Lane]

    def live_shares(self) -> tuple[float, float]:
        """Returns the least and the most of its FLOPs that skipping rows leaves."""

    def claim_spare_memory(self, growth: float) -> None:
        """Lets the first phase keep activations that its plan would recompute."""

    def run(self, phase: _native.Phase, gradients: Gradients) -> CallResult: ...


class LoadedProgram(Protocol):
    @property
    def is_usable(self) -> bool: ...
    def start(
        self, tensors: dict[str, Tensor], inputs: list[Tensor], seed: int, max_filled: int | None
    ) -> PendingCall:
        """At most ``max_filled`` microbatches get samples."""


class Workers:
    """Hold ``lock`` while using them. After a lost process or a timeout, the next call starts new ones."""

    def __init__(self, layout: Layout, model: torch.nn.Module) -> None:
        if layout.has_adaptive_codec and not layout.is_placed:
            raise invalid(
                "ada-top-k adapts to the links between hosts or GPUs; give hosts or devices, or use top-k",
                "parallel.boundary_codec",
            )
        watch_sharing(model)
        self.lock = threading.RLock()
        self.is_closed = False
        self._layout, self._pid = layout, os.getpid()
        self._optimizer = OptimizerWatch(model)
        self._has_codec_warning = False

    def why_unavailable(self) -> str:
        if os.getpid() != self._pid:
            return "it is called in a forked process, which has no workers"
        return "the model was released" if self.is_closed else ""

    def warn_of_codec(self, warning: str) -> None:
        """Takes the ``codec_warning`` of every result, and issues the first that is not empty."""
        if warning and not self._has_codec_warning:
            self._has_codec_warning = True
            warn(f"millrace: {warning}")

    def before_call(self) -> None:
        """Precedes each call that the script makes."""
        if self._optimizer.count_call():
            self._use_optimizer(self._optimizer.needs)

    @property
    def has_optimizer_state(self) -> bool:
        return self._optimizer.is_known

    def _use_optimizer(self, needs: OptimizerNeeds) -> None:
        self._layout.use_optimizer(needs)

    def plan(
        self,
        graphs: CallGraphs,
        order: str | None,
        computation: Computation,
        inputs: Sequence[Tensor],
        weights: Mapping[str, Tensor],
    ) -> CallPlan:
        """``order`` is as for ``Layout.plan``. ``weights`` are the module's own tensors."""
        if order is not None:
            self._optimizer.start()
        tensors = {name: each.detach().contiguous() for name, each in weights.items()}
        return self._layout.plan(graphs, order, computation.checkpoints, inputs, tensors)

    def load(
        self, graphs: CallGraphs, tensors: dict[str, Tensor], plan: CallPlan, weights: Mapping[str, Tensor], /
    ) -> LoadedProgram:
        """``tensors`` are aliases or copies of the module's ``weights``."""
        raise NotImplementedError

    def stop(self) -> None:
        """Ends the threads and processes that run the programs."""
        raise NotImplementedError

    @contextlib.contextmanager
    def stopping_if_broken(self) -> Iterator[None]:
        """Stops the workers after a failure that leaves them unusable. A failed computation does not."""
        try:
            yield
        except Error as error:
            if is_process_loss(error):
                self.stop()
                raise
            # The parts of a sequence wait for each other, so any failure has ended their world.
            if self._layout.parallel.get("split") == "sequence":
                self.stop()
            raise Error(error.message, code=error.code) from None
        except BaseException:  # Ctrl-C too: the processes would no longer agree on what comes next
            self.stop()
            raise

    def close(self) -> None:
        self._optimizer.stop()
        if not self.why_unavailable():
            with self.lock:
                self.is_closed = True
                self.stop()
            torch.set_num_threads(torch.get_num_threads())  # ranks set the default of new threads to 1

    # The rest matters only where weights have left the script's own memory.
    def return_weights(self) -> None:
        """Gives the model its ordinary weights again."""

    @property
    def streams(self) -> bool:
        """Whether some frozen weights are loaded a layer at a time."""
        return False

    @property
    def has_gpus(self) -> bool:
        """Whether any stage may run on a GPU that the call's tensors do not show."""
        return False

    @property
    def script_share(self) -> float:
        """The script's part of the speed of all devices that compute."""
        return 1.0

    @property
    def as_placed(self) -> AsPlaced | None:
        """For the comparison of a conversion with the module on its GPUs."""
        return None

    @property
    def spare_bytes(self) -> int:
        """The bytes of weights that may be copied, beyond what a call's activations take."""
        return 0

    def for_passes(self, tensors: dict[str, Tensor], weights: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """Returns what a call's passes read in place of these aliases of the ``weights``."""
        return tensors

    def before_conversion(self) -> None:
        """Precedes the tracing of a call, during which the workers are idle."""

    def before_kernels(self) -> None:
        """Precedes the check of new graphs, which is the first work of the script's own kernels."""

    def before_python(self) -> None:
        """Precedes a call that runs in Python."""

    def enter(self, module: torch.nn.Module) -> None:
        """Precedes the call of a submodule."""

    def may_open(self, path: str, module: torch.nn.Module) -> bool:
        """Whether the submodules of a block that does not convert should be converted."""
        return True

    def ordinary(self, output: _R, given: Sequence[Tensor]) -> _R:
        """Returns a result of Python with ordinary tensors, on the device of the ``given`` ones."""
        return output

    def repeating(self, work: Callable[[], _R]) -> _R:
        """Calls ``work``, and again after the loss of a worker if the others can take its part."""
        return work()
