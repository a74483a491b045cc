"""Converts one call: finds the dimension of the samples, and searches for a trace that passes its check."""

import contextlib
import functools
import itertools
from collections import OrderedDict
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import replace

import torch
from torch import Tensor

from ... import _torch
from ..._errors import Error
from .. import driver
from ..capture import dimensions
from ..capture.packages import package_of
from ..capture.tracer import TraceError
from ..check.check import Mismatch
from ..check.for_devices import Attempt
from ..ir import sizes
from ..ir.trace import Trace
from ..module import host, state
from ..module.guards import Guards, effective_hooks
from ..module.layouts import layout_of
from ..passes import shares
from ..rejection import rejecting_failures, unsupported
from . import arguments
from .arguments import BatchDim, graph_inputs
from .conversion import ONE_SAMPLE, UNDIVIDED, AsPlaced, CallConversion
from .first_use import extend_to_later_calls
from .integer_arguments import IntegerArguments
from .tracing import Attribute, CallTask, Surroundings

_MAX_GUESSES = 4  # of the batch dimensions, for each candidate of the batch size
_EMPTY_KINDS = (dict, OrderedDict, set)  # most of a module's attributes are empty ones
_HOOKING_LIBRARIES = ("peft", "torch", "transformers")  # their forward hooks only compute


class Rejected(Exception):
    """The call does not convert, and will not while ``guards`` hold."""

    def __init__(self, error: Error, guards: Guards) -> None:
        super().__init__(error.message)
        self.guards = guards


def reject_module(model: torch.nn.Module) -> None:
    """Raises for what no trace would show. The hooks of the module itself run around the call."""
    state.reject_unsupported_state(model, training=False)
    for path, module in model.named_modules():
        hooks = [*_torch.forward_pre_hooks(module).values(), *effective_hooks(_torch.forward_hooks(module))]
        is_hooked = any(package_of(hook) not in _HOOKING_LIBRARIES for hook in hooks)
        if path and (is_hooked or any(_torch.backward_hooks(module))):
            raise unsupported(
                path, "it has a hook, which must run in Python", "remove it when it is not needed"
            )
        if (
            isinstance(module, torch.nn.SyncBatchNorm)
            and module.training
            and torch.distributed.is_initialized()
        ):
            raise unsupported(
                path, "it communicates with other processes", "use ordinary batch normalization"
            )
        if isinstance(module, torch.nn.Embedding | torch.nn.EmbeddingBag) and module.sparse:
            raise unsupported(path, "its gradient is sparse", "set sparse=False")


def convert_call(
    model: torch.nn.Module,
    args: tuple[object, ...],
    kwargs: Mapping[str, object],
    around: Surroundings | None,
    earlier: Sequence[torch.Size],
    must_divide: bool,
    as_placed: AsPlaced | None = None,
    sized: Collection[int] = (),
) -> CallConversion:
    """Converts a call in the present modes of the module and of autograd. Raises ``Rejected``.

    ``earlier`` are the shapes of an earlier conversion's tensors. Sizes that differ from them stay open.
    ``must_divide`` rejects a trace whose samples depend on each other. ``as_placed`` is given for a
    placement with GPUs. ``sized`` are the indices of the integer arguments to treat as sizes.
    """
    searches: list[_Search] = []

    def convert(attempt: Attempt | None) -> CallConversion:
        is_for_cpu = attempt is None or not (attempt.reason or attempt.view.gpus)
        search = _Search(model, (args, kwargs), around, earlier, must_divide, sorted(sized), is_for_cpu)
        searches.append(search)
        host_copies = attempt.on_host(model) if attempt else contextlib.nullcontext(host.HostCopies())
        with driver.converting():  # changes the gradient mode, which the search has read
            with rejecting_failures(), host_copies as copies:
                conversion = search.run()
            conversion.attempt = attempt
            conversion.finish(copies.original)
            conversion.check_on_devices(model, *search.flattened, as_placed)
        return conversion

    device = next(
        (each.device for each in _torch.tree_leaves((args, kwargs)) if host.is_on_device(each)), None
    )
    try:
        return driver.for_devices(model, (args, kwargs), convert, device, keeps_kernels=True)
    except Error as error:
        with driver.converting():
            searches[0].watched.freeze()
        raise Rejected(error, searches[0].watched) from error


def _tensor_attributes(model: torch.nn.Module) -> Iterator[Attribute]:
    registered = {*map(id, model.parameters()), *map(id, model.buffers())}
    for path, module in model.named_modules():
        for name, value in vars(module).items():
            if isinstance(value, arguments.CONSTANTS) or (type(value) in _EMPTY_KINDS and not value):
                continue
            with contextlib.suppress(Error, RecursionError):
                arguments.flatten(value, tensors := list[Tensor]())
                if tensors and registered.isdisjoint(map(id, tensors)):
                    yield path, name


def _may_be_time_major(model: torch.nn.Module, kwargs: Mapping[str, object]) -> bool:
    """Transformers' models always take their tokens with the samples first."""
    return "input_ids" not in kwargs or all(package_of(each) != "transformers" for each in model.modules())


def _guesses(tensors: Sequence[Tensor], may_be_time_major: bool) -> Iterator[list[BatchDim | None]]:
    """Yields batch dimensions, the likely first: dimension 0 of the first input, or 1 if time-major."""
    first = next((tensor.shape for tensor in tensors if tensor.numel() > 1), None)
    if first is None or first[0] == 1:
        return
    others = list(dict.fromkeys(tensor.shape for tensor in tensors if tensor.shape != first))
    for main in (0, 1) if may_be_time_major and len(first) in (2, 3) and first[1] > 1 else (0,):
        options = [_options(shape, first[main]) for shape in others]
        for dims in itertools.islice(itertools.product(*options), _MAX_GUESSES):
            chosen = {first: BatchDim(main), **dict(zip(others, dims, strict=True))}
            yield [chosen[tensor.shape] for tensor in tensors]


def _options(shape: torch.Size, samples: int) -> list[BatchDim | None]:
    found: list[BatchDim | None] = [BatchDim(dim) for dim, size in enumerate(shape[:3]) if size == samples]
    has_heads = len(shape) > 2 and shape[0] > samples and shape[0] % samples == 0
    return [*([BatchDim(0, shape[0] // samples)] if has_heads and not found else found), None]


def _without_chunks(task: CallTask, trace: Trace, dynamic: bool) -> Trace:
    """Lets microbatches take the place of a custom function's loop over chunks of independent samples."""

    def bounds(found: Trace, side: int) -> set[sizes.Expr]:
        """Finds the guards with a chunk size on that side of the comparison, and the samples on the other."""
        compared = (g for g in found.guards if sizes.operation(g) in ("lt", "le") and sizes.has_batch([g]))
        return {guard for guard in compared if sizes.operands(guard)[side] in found.structure.chunk_sizes}

    single = trace
    if bounds(trace, 0):
        pairs = zip(task.example, task.batched, strict=True)
        fewer = replace(
            task, example=[tensor[:2] if has_samples else tensor for tensor, has_samples in pairs]
        )
        single = dimensions.trace_dynamic(fewer, dynamic)
    limits = bounds(single, 1)
    if not limits or shares.OutputShares(single).program(single.outputs).why_undivided:
        return trace
    single.guards = {guard: line for guard, line in single.guards.items() if guard not in limits}
    return single if sizes.holds(single.guards, single.sizes_of(task.example)) else trace


class _Search:
    """Searches for a trace: best one whose batch can be divided, then one with open sizes, then any."""

    def __init__(
        self,
        model: torch.nn.Module,
        given: tuple[tuple[object, ...], Mapping[str, object]],
        around: Surroundings | None,
        earlier: Sequence[torch.Size],
        must_divide: bool,
        sized: Sequence[int],
        is_for_cpu: bool,
    ) -> None:
        self._must_divide, self._sized, self._is_for_cpu = must_divide, sized, is_for_cpu
        self.watched = Guards()
        self._model, self._given, self._around = model, given, around
        self._earlier = [torch.empty(shape, device="meta") for shape in earlier]
        self._records_gradients = torch.is_grad_enabled()
        self._failures: list[Error] = []
        self._undivided: CallConversion | None = None  # the first that is correct
        self._dependence = ""  # why the samples of the first trace depend on each other
        self.flattened: tuple[list[Tensor], list[object]] = [], []  # the call's tensors and objects

    def run(self) -> CallConversion:
        return self._search(list(_tensor_attributes(self._model)))

    def _task(self, carried: list[Attribute]) -> CallTask:
        """Describes the call with these carried attributes, as if it had no samples."""
        model, tensors, objects = self._model, list[Tensor](), list[object]()
        values = tuple(vars(model.get_submodule(path))[name] for path, name in carried)
        integers = IntegerArguments(sizes=self._sized)
        form = arguments.flatten_call(self._given, values, tensors, objects, integers.values)
        tensors += integers.inputs_for(integers.values)
        self.flattened = tensors, objects
        named = (*model.named_parameters(), *model.named_buffers())
        return CallTask(
            model=model,
            example=[],
            trained={name for name, tensor in named if tensor.requires_grad and self._records_gradients},
            form=form,
            carried=carried,
            tensors=tensors,
            objects=objects,
            integers=integers,
            unread=set(range(len(integers.values))) - set(self._sized),
            around=self._around,
            batch_dims=[None] * len(tensors),
            layouts=list(map(layout_of, tensors)),
            records_gradients=self._records_gradients,
            fuses_scans=self._is_for_cpu,
        )

    def _with_dims(self, task: CallTask, dims: Sequence[BatchDim | None]) -> CallTask:
        """Returns a copy of the task with these batch dimensions. All copies share its ``unread``."""
        earlier = self._earlier + task.integers.inputs_for(task.integers.values)
        has_earlier = [t.dim() for t in earlier] == [t.dim() for t in task.tensors]
        return replace(
            task,
            example=graph_inputs([tensor.detach() for tensor in task.tensors], dims),
            earlier_shapes=[t.shape for t in graph_inputs(earlier, dims)] if has_earlier else (),
            batch_dims=dims,
        )

    def _search(self, carried: list[Attribute]) -> CallConversion:
        whole = self._task(carried)
        self._undivided, self._dependence, tensors = None, "", whole.tensors
        for dims in [*_guesses(tensors, _may_be_time_major(self._model, self._given[1])), whole.batch_dims]:
            has_samples = any(dim is not None for dim in dims)
            if not has_samples and (
                self._undivided
                or (self._must_divide and (self._dependence or self._no_samples(tensors) != ONE_SAMPLE))
            ):
                break
            task = self._with_dims(whole, dims)
            trace, build = functools.partial(self._trace, task), functools.partial(self._build, task)
            found = driver.first_correct(task, trace, build, self._note_failure)
            if isinstance(found, list):
                return self._search(found)
            if found is not None:
                return found
        if self._undivided is not None:
            return self._undivided
        if self._dependence:
            raise Error(f"{UNDIVIDED}: {self._dependence}", code="unsupported")
        raise self._failures[0 if self._must_divide else -1]

    def _build(self, task: CallTask, trace: Trace) -> CallConversion | list[Attribute] | None:
        """Returns a conversion whose batch can be divided, or the carried attributes to start again with."""
        if trace.structure.carried != task.carried:
            return list(trace.structure.carried)
        has_samples = any(dim is not None for dim in task.batch_dims)
        reason = "" if has_samples else self._no_samples(task.tensors)
        division = shares.OutputShares(trace)
        reason = division.program(trace.outputs, reason).why_undivided
        if not reason:
            return CallConversion(task, trace, reason, division)
        if self._undivided or (self._must_divide and has_samples):
            self._dependence = self._dependence or reason
        else:
            self._undivided = CallConversion(task, trace, reason, division)
        return None

    def _note_failure(self, error: TraceError | Mismatch, retries: bool) -> None:
        self._failures.append(error.rejection)

    def _no_samples(self, tensors: list[Tensor]) -> str:
        if self._failures and any(tensor.dim() > 1 for tensor in tensors):
            return self._failures[0].message.removeprefix("cannot convert ")
        return ONE_SAMPLE

    def _trace(self, task: CallTask, is_symbolic: bool) -> Trace:
        def once() -> Trace:
            with state.isolated(task.model, task.training), state.quiet():
                return _without_chunks(task, dimensions.trace_dynamic(task, is_symbolic), is_symbolic)

        try:
            extend_to_later_calls(task, trace := once(), once)
            return trace
        finally:
            self.watched = task.watched
