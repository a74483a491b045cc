"""Converts one call: finds the dimension of the samples, traces, and checks the trace."""

import contextlib
import functools
import itertools
from collections import OrderedDict
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor

from ... import _torch
from ..._errors import Error
from ..._quantized import codes_of
from .. import cache, driver
from ..capture import budget, dimensions, effects
from ..capture.packages import package_of
from ..capture.tracer import TraceError
from ..check.check import Mismatch
from ..check.device_check import only_device
from ..check.for_devices import Attempt, exactly
from ..check.repeats import Repeats
from ..ir import sizes
from ..ir.graph import torch_name
from ..ir.trace import Trace
from ..module import host, state
from ..module.copies import copy_all
from ..module.elsewhere import HeldElsewhere, example_of, with_examples
from ..module.guards import Guards, effective_hooks
from ..module.targets import target_of
from ..passes import manifest, shares
from ..rejection import rejecting_failures, unsupported
from . import arguments, checks
from .arguments import BatchDim, graph_inputs
from .computation import Computation
from .integer_arguments import IntegerArguments
from .stored import StoredTrace, StoredTraces
from .tracing import Attribute, CallTask, Structure, Surroundings

ONE_SAMPLE = "it has one sample"
UNDIVIDED = "as a whole, it cannot divide the batch"

_MAX_GUESSES = 4  # of the batch dimensions, for each candidate of the batch size
_EMPTY_KINDS = (dict, OrderedDict, set)  # most of a module's attributes are empty ones
_HOOKING_LIBRARIES = ("peft", "torch", "transformers")  # their forward hooks only compute

AsPlaced = Callable[[], contextlib.AbstractContextManager[object]]
"""Lets a module run in Python while its weights are on several devices or hosts."""


class Rejected(Exception):
    """The call does not convert, and will not while ``guards`` hold."""

    def __init__(self, error: Error, guards: Guards) -> None:
        super().__init__(error.message)
        self.guards = guards


class CallConversion:
    """A checked trace, and the places in the module that it reads and writes. It keeps no module alive."""

    def __init__(
        self, task: CallTask, trace: Trace, why_undivided: str, division: shares.OutputShares | None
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
            for holder in (_torch.parameters(module), _torch.buffers(module)):
                self._places |= {f"{path}.{name}".lstrip("."): (holder, name) for name in holder}
        self._constants = {name: each for name, each in trace.tensors.items() if name not in self._places}
        self._decided: dict[str, Tensor] = {}
        dtypes = [t.dtype for t in (*model.parameters(), *task.tensors) if t.is_floating_point()]
        dtype = torch.float64 if dtypes[:1] == [torch.float64] else torch.float32
        header = manifest.header(type(model).__name__, torch_name(dtype), "train", task.names, trace)
        flags = self.structure.differentiable
        key = cache.key(
            task, trace, [task.training, task.batch_dims, flags, [v.name for v in trace.differentiated]]
        )

        def check() -> dict[str, object]:
            checks.check_trace(task, trace)
            return {}

        driver.checked_once(key, check)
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
        with driver.converting(), self.attempt.on_host(model) if self.attempt else contextlib.nullcontext():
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
        self._constants, self.structure.reads = {}, None
        self._decided = {name: example_of(self.tensor(name)).clone() for name in self.structure.decided}
        self.trace.watched.freeze()

    def tensor(self, name: str) -> Tensor:
        holder, key = self._places[name]
        return holder[key]  # type: ignore[no-any-return]

    def store(self, buffers: dict[str, Tensor]) -> None:
        """Updates buffers as the module does."""
        rebound = self.structure.rebound
        copy_all((self.tensor(name).data, value) for name, value in buffers.items() if name not in rebound)
        for name in buffers.keys() & rebound:
            holder, key = self._places[name]
            holder[key] = buffers[name].detach()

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
        return _symbols(self.trace, self.batch_dims, tensors)


def _symbols(
    trace: Trace, batch_dims: Sequence[BatchDim | None], tensors: Sequence[Tensor]
) -> dict[str, int] | None:
    found: dict[str, int] = {}
    for value, tensor, dim in zip(trace.inputs[1:], tensors, batch_dims, strict=True):
        shape = list(tensor.shape) if dim is None else dim.shape_in_graph(tensor.shape)
        if shape is None:
            return None
        for expected, size in zip(value.shape, shape, strict=True):
            if size != (found.setdefault(expected, size) if isinstance(expected, str) else expected):
                return None
    found.setdefault("B", 1)
    return found if sizes.holds(trace.guards, found) else None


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
        self._candidates: dict[CallConversion, StoredTrace] = {}

    def run(self) -> CallConversion:
        """Returns the conversion that an earlier run has stored, or searches for one and stores it."""
        carried = list(_tensor_attributes(self._model))
        if self._around or not self._is_for_cpu:
            return self._search(carried)
        task = self._task(carried)
        # A first conversion serves all sizes for which it holds. Later ones are made for their sizes.
        shapes = [tensor.shape for tensor in (*self._earlier, *task.tensors)] if self._earlier else []
        call = [task.form, carried, task.integers.values, self._sized, shapes, task.casts, task.training]
        store = StoredTraces(self._model, [*call, self._must_divide, budget.scale()])
        if (stored := store.load()) is not None:
            task = self._task(stored.carried)
            if _symbols(stored.trace, stored.batch_dims, task.tensors) is not None:
                task = replace(self._with_dims(task, stored.batch_dims), unread=stored.unread)
                self.watched = stored.trace.watched
                with contextlib.suppress(Mismatch):
                    return CallConversion(task, stored.trace, stored.why_undivided, None)
        conversion = self._search(carried)
        store.store(self._candidates[conversion])
        return conversion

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
            orders=list(map(arguments.memory_order, tensors)) if self._around else [],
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
            return self._checked(task, trace, reason, division)
        if self._undivided or (self._must_divide and has_samples):
            self._dependence = self._dependence or reason
        else:
            self._undivided = self._checked(task, trace, reason, division)
        return None

    def _checked(
        self, task: CallTask, trace: Trace, why_undivided: str, division: shares.OutputShares
    ) -> CallConversion:
        candidate = StoredTrace(
            replace(trace), task.batch_dims, task.carried, set(task.unread), why_undivided
        )
        conversion = CallConversion(task, trace, why_undivided, division)
        self._candidates[conversion] = candidate
        return conversion

    def _note_failure(self, error: TraceError | Mismatch, retries: bool) -> None:
        self._failures.append(error.rejection)

    def _no_samples(self, tensors: list[Tensor]) -> str:
        if self._failures and any(tensor.dim() > 1 for tensor in tensors):
            return self._failures[0].message.removeprefix("cannot convert ")
        return ONE_SAMPLE

    def _trace(self, task: CallTask, is_symbolic: bool) -> Trace:
        try:
            with state.isolated(task.model, task.training), state.quiet():
                return _without_chunks(task, dimensions.trace_dynamic(task, is_symbolic), is_symbolic)
        finally:
            self.watched = task.watched
