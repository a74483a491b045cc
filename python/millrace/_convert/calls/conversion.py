"""A converted call: its checked trace, and how that is tied to the module."""

import contextlib
import itertools
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor

from ... import _torch
from ..._quantized import codes_of
from .. import cache, driver
from ..capture import effects
from ..capture.changes import applied_settings
from ..check.check import Mismatch
from ..check.for_devices import Attempt, exactly, only_device
from ..check.repeats import Repeats
from ..ir import sizes
from ..ir.graph import torch_name
from ..ir.trace import Trace
from ..module import state
from ..module.copies import copy_all
from ..module.elsewhere import HeldElsewhere, example_of, with_examples
from ..module.guards import Guards
from ..module.targets import target_of
from ..passes import manifest, shares
from . import checks
from .arguments import graph_inputs
from .computation import Computation
from .tracing import CallTask, Structure

ONE_SAMPLE = "it has one sample"
UNDIVIDED = "as a whole, it cannot divide the batch"

AsPlaced = Callable[[], contextlib.AbstractContextManager[object]]
"""Lets a module run in Python while its weights are on several devices or hosts."""


class CallConversion:
    """A checked trace, and the places in the module that it reads and writes. It keeps no module alive."""

    def __init__(
        self, task: CallTask, trace: Trace, why_undivided: str, division: shares.OutputShares
    ) -> None:
        model = task.model
        self.attempt: Attempt | None = None  # of a module that is on devices
        self.trace, self.form, self.batch_dims = trace, task.form, task.batch_dims
        self.structure: Structure = trace.structure
        self.records_gradients = task.training
        self.carried, self.assigned = (
            [(vars(model.get_submodule(path)), name) for path, name in attributes]
            for attributes in (task.carried, self.structure.assigned)
        )
        self.integers = replace(task.integers, unread=frozenset(task.unread))
        own = task.tensors[: len(task.tensors) - len(self.integers.sizes)]
        self.shapes = [tensor.shape for tensor in own]
        self._places: dict[str, tuple[dict[str, Any], str]] = {}
        for path, module in model.named_modules():
            for namespace in (_torch.parameters(module), _torch.buffers(module)):
                self._places |= {f"{path}.{name}".lstrip("."): (namespace, name) for name in namespace}
        self._constants = {name: each for name, each in trace.tensors.items() if name not in self._places}
        self._decided: dict[str, Tensor] = {}
        dtypes = [t.dtype for t in (*model.parameters(), *task.tensors) if t.is_floating_point()]
        dtype = torch.float64 if dtypes[:1] == [torch.float64] else torch.float32
        header = manifest.header(type(model).__name__, torch_name(dtype), "train", task.names, trace)
        flags = self.structure.differentiable
        key = cache.key(
            task, trace, [task.training, task.batch_dims, flags, [v.name for v in trace.differentiated]]
        )
        for settings in self.structure.states:
            with driver.deleting_on_mismatch(key), applied_settings(settings):
                checks.check_trace(task, trace)
        trained = [name for name in trace.sources if name in task.trained]
        checkpoints = self.structure.checkpoints or bool(task.around and task.around.checkpoints)
        self.computation = Computation(
            trace, key, header, trained, flags, checkpoints, why_undivided, division
        )
        self.repeats = Repeats(trace, [trace.sources[name] for name in trained])
        self._task = replace(task, model=torch.nn.Module(), example=[], tensors=[], objects=[], around=None)
        self._task.watched, trace.tensors = Guards(), {}

    def repeat_check(
        self, model: torch.nn.Module, tensors: list[Tensor], objects: list[object], at: dict[str, int]
    ) -> None:
        """Compares the trace with the module on a later call's arguments. Raises ``Mismatch``."""
        on_host = self.attempt.on_host(model) if self.attempt else contextlib.nullcontext()
        with driver.deleting_on_mismatch(self.computation.key), driver.converting(), on_host:
            self._compare(model, tensors, objects, at)

    def check_on_devices(
        self, model: torch.nn.Module, tensors: list[Tensor], objects: list[object], as_placed: AsPlaced | None
    ) -> None:
        """Compares the trace with the module on its devices, where it may compute something else."""
        if self.attempt is None or (as_placed is None and only_device(model) is None):
            return
        if self.trace.draws and any(node.name == "rnn" for node in self.trace.nodes):
            return  # cuDNN draws between a recurrent layer's parts, where no check can supply the numbers
        weights = [codes_of(self.tensor(name)) for name in self.trace.sources]
        elsewhere = [each for each in weights if isinstance(each, HeldElsewhere)]
        if elsewhere and not self._is_worth_fetching(self.attempt, elsewhere):
            return
        if as_placed is not None:  # the batch may be on the CPU
            device = target_of(weights[0], in_script=True).device if weights else tensors[0].device
            tensors = [with_examples(each).to(device) for each in tensors]
        # Autograd would keep every streamed weight on the GPU, and gradients would cross the links.
        is_local = not elsewhere and all(each.device == target_of(each).device for each in weights)
        try:
            with as_placed() if as_placed else contextlib.nullcontext():
                for each in elsewhere:
                    each.local_tensor()
                for settings in self.structure.states:
                    with applied_settings(settings):
                        exactly(lambda: self._compare(model, tensors, objects, None, True, is_local))
        except Mismatch as error:
            # A placed module that cannot run in Python, as for want of memory, disproves nothing.
            if as_placed is None or error.__cause__ is None:
                raise error.on_device().rejection from error

    @staticmethod
    def _is_worth_fetching(attempt: Attempt, weights: list[HeldElsewhere]) -> bool:
        """Whether to compare on the workers. That needs the present values of their weights here too."""
        if not attempt.view.was_read and not attempt.reason:
            return False
        is_seen_alike = all(target_of(each).device == target_of(each, True).device for each in weights)
        return bool(attempt.reason) or not is_seen_alike or all(each.is_example_current for each in weights)

    def _compare(
        self,
        model: torch.nn.Module,
        tensors: list[Tensor],
        objects: list[object],
        at: dict[str, int] | None,
        on_devices: bool = False,
        with_gradients: bool = True,
    ) -> None:
        with effects.undone({"model": model}), state.quiet():
            example = graph_inputs([tensor.detach() for tensor in tensors], self.batch_dims)
            task = replace(self._task, model=model, example=example, tensors=tensors, objects=objects)
            trace = replace(self.trace, tensors={name: self.tensor(name) for name in self.trace.sources})
            checks.check_trace(task, trace, at, on_devices, with_gradients)

    def finish(self, original: Callable[[Tensor], Tensor]) -> None:
        """Fixes the guards once the module holds its own tensors again. ``original`` undoes a host copy."""
        self._places |= {name: ({name: original(each)}, name) for name, each in self._constants.items()}
        self._constants = {}
        self._decided = {name: example_of(self.tensor(name)).clone() for name in self.structure.decided}
        self.trace.watched.freeze()

    def tensor(self, name: str) -> Tensor:
        namespace, key = self._places[name]
        return namespace[key]  # type: ignore[no-any-return]

    def store(self, buffers: dict[str, Tensor]) -> None:
        """Updates buffers as the module does."""
        rebound = self.structure.rebound
        copy_all((self.tensor(name).data, value) for name, value in buffers.items() if name not in rebound)
        self.assign({name: buffers[name].detach() for name in buffers.keys() & rebound})

    def assign(self, buffers: dict[str, Tensor]) -> None:
        for name, tensor in buffers.items():
            namespace, key = self._places[name]
            namespace[key] = tensor

    def forget_module(self) -> None:
        """Drops all references to the module, whose outputs' graphs may lead here in a cycle."""
        self.carried, self.assigned, self._places, self.trace.watched = [], [], {}, Guards()

    def change(self) -> str | None:
        """Names the first thing that the trace has read and that is different now, if any."""
        values = (
            f"model.{name}" for name, old in self._decided.items() if not torch.equal(old, self.tensor(name))
        )
        return next(itertools.chain(self.trace.watched.changes(), values), None)

    def is_open_for(self, shapes: Sequence[torch.Size]) -> bool:
        """Returns whether the sizes in which these differ from the example's are symbols."""
        for value, shape, at in zip(self.trace.inputs[1:], shapes, self.batch_dims, strict=False):
            pairs = zip(value.shape, (at.shape_in_graph(shape) or ()) if at else shape, strict=False)
            if any(isinstance(own, int) and own != size for own, size in pairs):
                return False
        return True

    def fixed_integers(self) -> set[int]:
        """Returns the integers that were to be sizes, but whose value the trace depends on."""
        inputs = zip(self.integers.sizes, self.trace.inputs[1 + len(self.shapes) :], strict=True)
        return {index for index, value in inputs if isinstance(value.shape[0], int)}

    def symbols(self, tensors: Sequence[Tensor]) -> dict[str, int] | None:
        """Returns the sizes of a call of this form, if the trace holds for them."""
        found: dict[str, int] = {}
        for value, tensor, dim in zip(self.trace.inputs[1:], tensors, self.batch_dims, strict=True):
            shape = list(tensor.shape) if dim is None else dim.shape_in_graph(tensor.shape)
            if shape is None:
                return None
            for expected, size in zip(value.shape, shape, strict=True):
                if size != (found.setdefault(expected, size) if isinstance(expected, str) else expected):
                    return None
        found.setdefault("B", 1)
        return found if sizes.holds(self.trace.guards, found) else None
