"""Blocks that have been called but have not run yet. They run together, as one pipeline."""

import contextlib
import functools
import weakref
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import torch
from torch import Tensor

from ... import _torch
from ..._convert.calls.arguments import BatchDim
from ..._convert.calls.chains import Output, Source, Wiring, tensor_name
from ..._convert.check import reference
from ..._convert.ir.graph import Value
from ..._convert.module import autocast
from ..._errors import Error
from ..._remote.handle import Handle
from ..._script.devices import device_among, moved
from ..calls.call import ConvertedCall, Values
from ..calls.invocation import Invocation, laid_out
from ..calls.placeholders import Detour, DetourNode, Placeholder, disguise, forbid_own_gradient, reveal
from ..calls.variant import Runtime, Variant, is_fatal
from .recomputation import is_in_function

_MAX_REPEATS = 12  # calls of one block in a chain, so that a loop over time steps gives short chains


@dataclass
class _WaitingBlock:
    variant: Variant
    tensors: dict[str, Tensor]
    symbols: dict[str, int]
    seed: int
    flops: int


class _CallArguments(NamedTuple):
    variant: Variant
    inputs: list[Tensor]
    tensors: dict[str, Tensor]
    symbols: dict[str, int]
    seed: int


def _memory(tensor: Tensor) -> int:
    if isinstance(tensor, Handle):
        return id(tensor.held)
    return int(_torch.storage_id(tensor)) if _torch.has_storage(tensor) else 0


def _is_foreign(tensor: Tensor) -> bool:
    """Whether NumPy could write into it unnoticed."""
    return type(tensor) is Tensor and not tensor.untyped_storage().resizable() and not tensor.is_shared()  # type: ignore[no-untyped-call]


def _autograd_mode() -> tuple[bool, bool]:
    return torch.is_grad_enabled(), torch.is_inference_mode_enabled()


class Chain:
    """The waiting blocks. Their work is reported with or without gradients, by ``trains``, or not at all."""

    def __init__(self, runtime: Runtime, trains: bool | None) -> None:
        self._runtime, self._trains = runtime, trains
        self._disguised = weakref.WeakValueDictionary[int, Tensor]()
        self._clear()

    def _clear(self) -> None:
        self.is_waiting = False
        self._wiring, self._blocks = Wiring(), list[_WaitingBlock]()
        self._inputs: list[Tensor] = []
        self._given: dict[tuple[int, BatchDim | None], tuple[int, Tensor]] = {}
        self._placeholders: dict[Output, weakref.ref[Placeholder]] = {}
        self._read, self._written = set[int](), set[int]()
        self._detour: tuple[Detour, Tensor | None] = (Detour(), None)

    def disguise(self) -> None:
        """Makes the placeholders look like plain tensors, until ``reveal`` or ``run``."""
        for tensor in (each() for each in self._placeholders.values()):
            if isinstance(tensor, Placeholder):
                disguise(tensor, self.reveal)
                self._disguised[id(tensor)] = tensor

    def reveal(self) -> None:
        while self._disguised:
            reveal(self._disguised.popitem()[1])

    def _awaits(self, tensor: Tensor) -> bool:
        if id(tensor) in self._disguised:
            return True
        reference = self._placeholders.get(tensor.place) if isinstance(tensor, Placeholder) else None
        return reference is not None and reference() is tensor

    def writes(self, tensor: Tensor) -> bool:
        return self._awaits(tensor) or _memory(tensor) in self._written

    def reads(self, tensor: Tensor) -> bool:
        return _memory(tensor) in self._read

    def add(self, invocation: Invocation, starts: bool) -> list[Placeholder] | None:
        """Adds a block and returns its outputs, or None if it cannot join. A first one needs ``starts``."""
        conversion, variant, tensors = invocation.conversion, invocation.variant, invocation.tensors()
        structure = conversion.structure
        if structure.violations or structure.rebound or variant.why_undivided or variant.runs_at_once:
            return None
        if structure.memory.views:  # a placeholder has no memory to view
            return None
        if not self.is_waiting:
            self._mode = _autograd_mode()
            self._keys = (
                _torch.included_keys(),
                _torch.excluded_keys(),
            )
        elif not self._continues(invocation):
            return None
        own = [tensor.clone() if _is_foreign(tensor) else tensor for tensor in invocation.given]
        outside = [tensor for tensor in own if not self._awaits(tensor)] + list(tensors.values())
        if not (starts or self.is_waiting) or any(map(self.writes, outside)):
            return None
        given = dict(self._given)
        sources: list[Source] = [
            tensor.place  # type: ignore[attr-defined]
            if self._awaits(tensor)
            else given.setdefault((id(tensor), at), (len(given), tensor))[0]
            for tensor, at in zip(own, conversion.batch_dims, strict=True)
        ]
        if not self._wiring.add(variant.computation, sources, conversion.batch_dims, invocation.symbols):
            return None
        leaves = {f"tensor.{tensor_name(len(self._blocks), name)}": each for name, each in tensors.items()}
        for (_, at), (index, tensor) in list(given.items())[len(self._given) :]:
            self._inputs.append(at.to_graph(tensor) if at else tensor)
            leaves[f"input.{index + 1}"] = self._inputs[-1]
        self._given, self.is_waiting = given, True
        self._read.update(map(_memory, outside))
        self._written.update(_memory(tensors[name]) for name in conversion.trace.updates)
        outputs = self._new_placeholders(invocation, leaves)
        self._blocks.append(
            _WaitingBlock(variant, tensors, invocation.symbols, invocation.draw_seed(), invocation.flops)
        )
        return outputs

    def _continues(self, invocation: Invocation) -> bool:
        """Whether the block may follow. A chain is one autograd node, so independent blocks must not."""
        repeats = sum(block.variant is invocation.variant for block in self._blocks)
        is_dependent = any(map(self._awaits, invocation.given))
        return is_dependent and self._mode == _autograd_mode() and repeats < _MAX_REPEATS

    def _new_placeholders(self, invocation: Invocation, leaves: dict[str, Tensor]) -> list[Placeholder]:
        outputs: dict[Value, Placeholder] = {}
        device = device_among(leaves.values())  # that of the block's weights, if it has any
        for index, value in enumerate(invocation.conversion.trace.outputs):
            strides = invocation.conversion.structure.memory.strides_at(value, invocation.symbols)
            shape, place = value.shape_at(invocation.symbols), Output(len(self._blocks), index)
            like = torch.empty_strided(shape, strides, dtype=value.dtype, device="meta")
            outputs[value] = Placeholder(like, device, place, self.run)
            self._placeholders[place] = weakref.ref(outputs[value])
        detour, earlier = self._detour
        arguments = (detour, list(leaves), [outputs[value] for value in invocation.variant.differentiable])
        self._detour = detour, DetourNode.apply(arguments, earlier, *leaves.values())[0]
        return list(outputs.values())

    def run(self) -> None:
        """Computes the placeholders that are still referenced."""
        if not self.is_waiting:
            return
        self.is_waiting = False
        self.reveal()
        # The last block comes first, because the first gradient is expected there.
        places = sorted(self._placeholders, key=lambda place: -place.link)
        alive = {place: found for place in places if (found := self._placeholders[place]()) is not None}
        try:
            if alive or self._written:
                with self._runtime.workers.lock, self._as_when_called():
                    self._compute(alive)
            for place, tensor in alive.items() if is_in_function() else ():
                self._blocks[place.link].variant.ends_chain = True  # later calls give it a real tensor
                forbid_own_gradient(tensor)
        finally:
            self._clear()

    @contextlib.contextmanager
    def _as_when_called(self) -> Iterator[None]:
        with (
            torch.inference_mode(self._mode[1]),
            torch.set_grad_enabled(self._mode[0]),
            _torch.disable_current_modes(),
            _torch.ForceDispatchKeyGuard(*self._keys),
            autocast.disabled(),
        ):
            yield

    def _compute(self, alive: dict[Output, Placeholder]) -> None:
        first, detour = self._blocks[0], weakref.ref(self._detour[0])
        self._detour = (Detour(), None)
        if len(self._blocks) > 1:
            given = self._joined(list(alive))
            outputs = given.variant.computation.trace.outputs
        else:
            given = _CallArguments(
                first.variant, self._with_counter(), first.tensors, first.symbols, first.seed
            )
            outputs = [first.variant.computation.trace.outputs[place.place] for place in alive]
        updates = {}

        def finish(values: Values) -> Values:
            for name, value in given.variant.computation.trace.updates.items():
                updates[name] = values[value].detach()
            for value, placeholder in zip(outputs, alive.values(), strict=True):
                found = laid_out(values[value].to(placeholder.device), placeholder.stride())
                values[value] = placeholder.become(found)
            return values

        self._run_call(given, finish)
        if (escaped := detour()) is not None:
            repetition = ConvertedCall(*self._joined(list(self._placeholders)))
            variants = [block.variant for block in self._blocks]
            escaped.differentiate = functools.partial(_repeat, repetition, list(self._placeholders), variants)
        for name, values in updates.items():
            given.tensors[name].data.copy_(values)

    def _run_call(self, given: _CallArguments, finish: Callable[[Values], Values]) -> None:
        report, paths = self._runtime.report, [block.variant.path for block in self._blocks]
        try:
            if reason := self._runtime.workers.why_unavailable():
                raise Error(reason, code="unsupported")
            call = ConvertedCall(*given)
            call.run(finish)
        except Error as error:
            if is_fatal(error):
                raise
            reason = error.message
        if not reason:
            report.count_blocks(paths, self._trains, sum(block.flops for block in self._blocks), call.plan)
            return
        finish(_in_python(given))  # a bad batch raises what PyTorch raises
        report.note_fallback(paths[0], reason)
        for block in self._blocks:
            block.variant.runs_at_once = True

    def _with_counter(self) -> list[Tensor]:
        return [torch.zeros(self._wiring.sizes["B"], dtype=torch.int64, device="cpu"), *self._inputs]

    def _joined(self, outputs: Sequence[Output]) -> _CallArguments:
        """Returns the arguments of one ``ConvertedCall`` for the whole chain."""
        runtime, wiring, blocks = self._runtime, self._wiring, self._blocks
        variant = runtime.chains.find(
            wiring.key(outputs),
            lambda: Variant(runtime, blocks[0].variant.path, wiring.join(outputs), is_block=True),
        )
        variant.blocks = [block.variant for block in blocks]
        drawing = (block for block in blocks if block.variant.computation.trace.draws)
        seeds = [torch.tensor([block.seed, 0, 0, 0], device="cpu") for block in drawing]
        tensors = {
            tensor_name(link, name): tensor
            for link, block in enumerate(blocks)
            for name, tensor in block.tensors.items()
        }
        return _CallArguments(variant, self._with_counter() + seeds, tensors, self._wiring.sizes, 0)


def _in_python(arguments: _CallArguments) -> Values:
    variant, inputs, tensors, symbols, seed = arguments
    trace = variant.computation.trace
    wanted = [*trace.outputs, *trace.updates.values()]
    tensors = tensors | {name: tensors[name].clone() for name in trace.updates}
    given = reference.given_values(trace, moved(inputs, "cpu"), moved(tensors, "cpu"), seed)
    # An enclosing activation checkpoint must not count these among its own saved tensors.
    with torch.autograd.graph.saved_tensors_hooks(Tensor.detach, lambda tensor: tensor):
        found = reference.evaluate(trace, wanted, given, symbols, [symbols["B"]])
    contiguous = (tensor.clone(memory_format=torch.contiguous_format) for tensor in found)
    return dict(zip(wanted, contiguous, strict=True))


def _repeat(
    call: ConvertedCall, places: list[Output], blocks: list[Variant], seeds: dict[Output, Tensor]
) -> dict[str, Tensor]:
    """Repeats a chain for the gradients of a detour. Later calls of these blocks return real tensors."""
    outputs = dict(zip(places, call.variant.computation.trace.outputs, strict=True))
    for place in seeds:
        blocks[place.link].ends_chain = True
    found = call.backward({outputs[place]: seed for place, seed in seeds.items()}, keeps_graph=True)
    return {value.name: gradient for value, gradient in found.items()}
