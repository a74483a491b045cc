"""Converts a step for training, evaluation or prediction, and runs the module again for later checks."""

import contextlib
import functools
import json
import math
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import torch
from torch import Tensor

from ... import _native, _torch
from ..._errors import invalid, warn
from ..._tensors.mapped import copies_in_file
from .. import driver
from ..capture import dimensions, effects
from ..capture.tracer import TraceError
from ..check.check import Mismatch
from ..check.for_devices import Attempt, only_device
from ..check.layer_runner import LayerRunner
from ..check.repeats import Repeats
from ..ir.model_format import Manifest, changing_tensors, parameter_layers
from ..ir.trace import Trace
from ..module import host, lazy, stand_ins, state
from ..module.batch import Loss, Signature
from ..module.device_view import DeviceView
from ..module.guards import Guards
from ..rejection import reporting_bad_batch
from ..weights.weights import Weights
from .checks import DeviceChecker, checker_for
from .eager_run import run_eagerly
from .graphs import checked_manifest
from .task import StepTask


@dataclass
class Conversion:
    """A manifest, its tensors, and its native interpreter.

    The tensors share the module's storage, or are read-only mappings of ``weights``' files. Those of a
    module on a GPU are copies on the host, in a temporary file if they are large.
    """

    manifest: Manifest = field(repr=False)
    tensors: dict[str, Tensor] = field(repr=False)
    native: _native.Model
    weights: Weights
    guards: Guards = field(repr=False)
    _signature: Signature
    _trace: Trace = field(repr=False)
    _key: str  # in the cache
    _from_device: bool = False
    _attempt: Attempt | None = None  # of a model that will run on a GPU
    _device: torch.device | None = None  # see convert_training

    def __post_init__(self) -> None:
        trained = parameter_layers(self.manifest) if self.manifest["purpose"] == "train" else {}
        sources = self._trace.sources
        self._repeats = Repeats(self._trace, [value for name, value in sources.items() if name in trained])

    def count_call(self, tensors: Sequence[Tensor], on_cpu: bool) -> dict[str, int] | None:
        """Counts a call. If a ``repeat_check`` is due, returns the sizes for it."""
        return self._repeats.count_call(
            self._trace.sizes_of(tensors), lambda: float(on_cpu and not self._from_device)
        )

    @property
    def fixed_integers(self) -> list[int]:
        """The integers in the batch whose values the conversion depends on."""
        signature = self._signature
        return [each for index, each in enumerate(signature.integers) if index not in signature.unread]

    def reject_sparse_gradients(self) -> None:
        """Raises if PyTorch would give a weight a sparse gradient, where the conversion gives a dense one."""
        if self._trace.sparse_gradient:
            raise self._trace.sparse_gradient

    def flatten(self, batch: object) -> list[Tensor]:
        """Returns the batch's tensors, in the order of the manifest's inputs."""
        return self._signature.flatten(batch)

    def unflatten(self, tensors: Sequence[Tensor]) -> Any:
        """Puts the last layer's outputs into the structure that the model returns."""
        tree, parts = self._trace.structure
        remaining = iter(tensors)
        return _torch.tree_unflatten([next(remaining) if part is ... else part for part in parts], tree)


def convert_training(
    model: torch.nn.Module,
    batch: object,
    loss: Loss | None,
    trained: Collection[str] | None = None,
    weights: Weights | None = None,
    earlier_shapes: Sequence[Sequence[int]] = (),
    like: Conversion | None = None,
    split_from: float = math.inf,
    device: torch.device | None = None,
) -> Conversion:
    """Converts a training step of the ``trained`` parameters; by default, all that require a gradient.

    ``earlier_shapes`` are those of an earlier conversion's inputs. Sizes that have changed since stay open.
    With ``like``, the model is cut into the same layers. If a length is at least ``split_from``, the manifest
    gets the graphs for a part of each sequence. ``device`` is the GPU that will run a model whose weights are
    on the CPU.
    """

    def convert(attempt: Attempt | None) -> Conversion:
        with _task(model, batch, loss, "train", weights or Weights(), attempt) as task:
            names = {id(tensor): name for name, tensor in model.named_parameters() if tensor.requires_grad}
            every = dict(model.named_parameters(remove_duplicate=False))
            for name in set(trained or ()) - every.keys():
                raise invalid(f"the model has no parameter '{name}'")
            held = every if trained is None else trained
            task.trained = {names[id(every[name])] for name in held if id(every[name]) in names}
            conversion = _convert(task, like, earlier_shapes, split_from)
        if conversion._from_device:
            _check_on_device(task, conversion, batch)
        return conversion

    return _for_device(model, batch, device, convert)


def convert_evaluation(
    model: torch.nn.Module,
    batch: object,
    loss: Loss | None,
    training: Conversion,
    earlier_shapes: Sequence[Sequence[int]] = (),
) -> Conversion:
    return _convert_like(training, model, batch, loss, "evaluate", earlier_shapes)


def convert_prediction(
    model: torch.nn.Module,
    inputs: object,
    training: Conversion,
    earlier_shapes: Sequence[Sequence[int]] = (),
) -> Conversion:
    return _convert_like(training, model, inputs, None, "predict", earlier_shapes)


def split_like(training: Conversion) -> float:
    """Returns the ``split_from`` of the later conversions of a model."""
    return 0 if "sequence" in training.manifest else math.inf


def _convert_like(
    training: Conversion,
    model: torch.nn.Module,
    batch: object,
    loss: Loss | None,
    purpose: str,
    earlier_shapes: Sequence[Sequence[int]],
) -> Conversion:
    def convert(attempt: Attempt | None) -> Conversion:
        with _task(model, batch, loss, purpose, training.weights, attempt, training) as task:
            # Python may not read what training changes.
            task.trained = set(changing_tensors(training.manifest))
            return _convert(task, training, earlier_shapes, split_like(training))

    return _for_device(model, batch, training._device, convert)


def _for_device(
    model: torch.nn.Module,
    batch: object,
    device: torch.device | None,
    convert: Callable[[Attempt | None], Conversion],
) -> Conversion:
    """Converts for the model's devices, and fixes the guards."""

    def attempted(attempt: Attempt | None) -> Conversion:
        conversion = convert(attempt)
        conversion._attempt, conversion._device = attempt, device
        if attempt and (note := attempt.note(conversion._trace)):
            warn(f"millrace: {type(model).__name__}: {note}")
        return conversion

    state.check_module(model)
    conversion = driver.for_devices(model, batch, attempted, device)
    conversion.guards.freeze()
    return conversion


def repeat_check(
    model: torch.nn.Module,
    batch: object,
    loss: Loss | None,
    conversion: Conversion,
    training: Conversion,
    wanted: dict[str, int],
) -> None:
    """Compares a conversion with the module on a later batch, cut to ``wanted``. Raises ``Mismatch``.

    Both get the weights that ``training`` was made with, so nothing is fetched from the workers, which may
    be running. The module and the generators stay as they are.
    """
    purpose, weights = conversion.manifest["purpose"], training.weights
    own, changing = conversion.manifest.copy(), changing_tensors(training.manifest)
    own.pop("quantized", None)
    with (
        _task(
            model,
            batch,
            None if purpose == "predict" else loss,
            purpose,
            weights,
            conversion._attempt,
            training,
        ) as task,
        state.substituted(model, {} if weights.in_files else {n: training.tensors[n] for n in changing}),
        effects.undone(task.roots),
        driver.converting(),
        driver.deleting_on_mismatch(conversion._key),
    ):
        task.trained = set(parameter_layers(training.manifest))
        held = state.named_tensors(model)
        tensors = {n: held.get(n, t) for n, t in conversion._trace.tensors.items()}
        checker = checker_for(task, replace(conversion._trace, tensors=tensors), own)
        weights.checking(lambda: checker.repeat(wanted))


def _check_on_device(task: StepTask, conversion: Conversion, batch: object) -> None:
    """Compares one step with a module that holds its own tensors again, if they are all on one device."""
    if (device := only_device(task.model)) is None:
        return
    places = [tensor.device for tensor in conversion.flatten(batch)]
    if all(place.type == "cpu" for place in places):
        places = [device] * len(places)
    runner = LayerRunner(conversion.native, conversion.manifest, conversion.tensors, device=device)
    trace = replace(conversion._trace, tensors=conversion.tensors)
    with driver.rejecting(), effects.undone(task.roots), driver.converting():
        task.weights.checking(DeviceChecker(task, trace, conversion.manifest, runner, places).check_step)


def eager_step(
    model: torch.nn.Module,
    batch: object,
    loss: Loss | None,
    conversion: Conversion,
    *,
    seed: int,
    step: int,
    part_sizes: Sequence[int],
    jitter: int = 0,
) -> tuple[float, dict[str, Tensor]]:
    """Returns PyTorch's loss and gradients for the whole batch, with Millrace's random numbers.

    Batch normalization in training mode normalizes each part separately. The module must hold its
    weights, and stays unchanged. ``jitter`` is the sign of an ``eager.Jitter``.
    """
    inputs = host.to_host(conversion.flatten(batch))
    task = StepTask(
        model=model,
        loss=loss,
        purpose="train",
        signature=conversion._signature,
        example=inputs,
        trained=set(parameter_layers(conversion.manifest)),
    )
    with (
        conversion._attempt.on_host(model) if conversion._attempt else contextlib.nullcontext(),
        effects.undone(task.roots),
    ):
        result = run_eagerly(
            task, inputs, conversion._trace.batch_dims, part_sizes, seed, step, jitter, in_full=True
        )
    return float(result.outputs[0]), result.gradients


@contextlib.contextmanager
def _task(
    model: torch.nn.Module,
    batch: object,
    loss: Loss | None,
    purpose: str,
    weights: Weights,
    attempt: Attempt | None,
    training: Conversion | None = None,
) -> Iterator[StepTask]:
    with weights.attached(model), contextlib.ExitStack() as stack:
        signature = Signature(state.uncompiled(model), batch, has_target=loss is not None)
        example = signature.flatten(batch)
        with reporting_bad_batch():
            lazy.initialize(model, signature.call, (model, example), {})
        state.reject_unsupported_state(model, purpose == "train")
        from_device, example = host.uses_device(model, example), host.to_host(example)
        if from_device or attempt:
            earlier = training.tensors if training else None
            stack.enter_context((attempt or Attempt(DeviceView())).on_host(model, earlier))
        yield StepTask(
            model=model,
            loss=loss,
            purpose=purpose,
            signature=signature,
            unread=signature.unread,
            example=example,
            weights=weights,
            from_device=from_device,
        )


def _convert(
    task: StepTask,
    training: Conversion | None,
    earlier_shapes: Sequence[Sequence[int]],
    split_from: float,
) -> Conversion:
    task = replace(task, earlier_shapes=earlier_shapes)

    def trace(is_symbolic: bool) -> Trace:
        with state.borrowed(task.model, task.training), state.quiet():
            return dimensions.trace_dynamic(task, is_symbolic)

    def reject(error: TraceError | Mismatch, retries: bool) -> None:
        if retries:
            return
        if isinstance(error, TraceError):
            with reporting_bad_batch(), effects.undone(task.roots):
                run_eagerly(task, task.example, [], [len(task.example[0])])
        raise error.rejection from error.__cause__

    with driver.converting():
        conversion = driver.first_correct(
            task, trace, functools.partial(_from_trace, task, training, split_from), reject
        )
    assert conversion is not None
    return conversion


def _from_trace(task: StepTask, training: Conversion | None, split_from: float, trace: Trace) -> Conversion:
    key, result = checked_manifest(task, trace, training.manifest if training else None, split_from)
    result["example"] = trace.sizes_of(task.example)
    tensors = task.weights.sources(trace.tensors)
    copies = _host_copies({name: each for name, each in tensors.items() if stand_ins.is_stand_in(each)})
    tensors |= copies
    trace.tensors = trace.tensors | copies  # or the trace would keep the GPU's weights alive
    native = _native.Model(json.dumps(result), tensors)
    return Conversion(
        result, tensors, native, task.weights, trace.watched, task.signature, trace, key, task.from_device
    )


def _host_copies(weights: dict[str, Tensor]) -> dict[str, Tensor]:
    """Loads the stand-ins of a GPU's weights: into a temporary file, or else into memory."""
    copies = copies_in_file(list(weights.values()), stand_ins.load)
    return dict(zip(weights, copies or map(stand_ins.load, weights.values()), strict=True))
