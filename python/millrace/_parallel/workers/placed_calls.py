"""Runs a converted call on the devices of its layers."""

import itertools
import time
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence

import torch
from torch import Tensor

from ... import _native
from ..._convert.calls.graphs import CallGraphs
from ..._remote.cluster import Cluster, ClusterDevice, Group, Regrouped, Reply
from ..._remote.copies import Stamp
from ..._remote.handle import Handle, Ref, View, location_of
from ..._remote.link import Command, WorkerLink
from ..._remote.operands import StoredView, current_values, operands_at
from ..._remote.storage import fetch
from ..._remote.tensor import RemoteTensor
from ..reporting.timeline import Lane
from .base import Gradients
from .placed_inputs import InputReaders
from .placed_operands import Process, ProgramOperands
from .placed_plans import PlacedPlan
from .programs import ClusterCall, ClusterProgram, JoinedResult, forget_with


def _in_reach(tensor: Tensor, cluster: Cluster) -> Tensor:
    """Moves a tensor from a GPU on which the ranks have no stream."""
    return (
        tensor
        if tensor.is_cpu or tensor.device in cluster.gpus
        else tensor.to(cluster.script_device.torch_device)
    )


def _lanes_of(groups: Sequence[Group], cluster: Cluster) -> dict[int, Lane]:
    """Numbers ranks and stages as the plan does, in which streamed layers are no stages of their own."""
    lanes = {
        device.rank: Lane(index, [], device.name, device.link is not None)
        for index, device in enumerate(cluster.live_devices)
    }
    for stage, (group, _) in enumerate(itertools.groupby(groups)):
        for device in group:
            lanes[device.rank].stages.append(stage)
    return lanes


class PlacedProgram(ClusterProgram):
    """A program in the processes of its layers, and in those that own its weights."""

    def __init__(
        self,
        cluster: Cluster,
        graphs: CallGraphs,
        plan: PlacedPlan,
        operands: ProgramOperands,
        config: str,
        warn_of_codec: Callable[[str], None],
    ) -> None:
        self.plan, self.operands, self.lanes = plan, operands, _lanes_of(plan.groups, cluster)
        self._regroupings = cluster.regroupings
        self.readers = InputReaders(graphs)
        self.inputs: dict[Process, set[int]] = defaultdict(self.readers.of_statistics.copy)  # that it reads
        for group, read in zip(plan.groups, self.readers.of_layers, strict=True):
            for device in group:
                self.inputs[device.link] |= read
        ranks = [0 if device.is_lost else device.rank for device in plan.ranks]  # a lost one has no stage
        super().__init__(
            cluster,
            graphs,
            plan.fields,
            ranks,
            operands.reads,
            config,
            warn_of_codec,
            plan.streamed,
            plan.link_ratios,
            operands.shared_rows(),
        )
        self.microbatches: dict[Process, set[int]] = defaultdict(set)  # those that a process runs
        by_rank = self.native.microbatches_by_rank()
        for device in plan.ranks:
            self.microbatches[device.link].update(by_rank.get(device.rank, ()))

    def check_usable(self) -> None:
        if not self.is_usable:
            raise Regrouped("the workers have regrouped", code="peer-lost")

    def check_loaded(self) -> None:
        """Raises if the workers have forgotten it. After a new placement they still have it."""
        if self._regroupings != self.cluster.regroupings:
            raise Regrouped("the workers have regrouped", code="peer-lost")

    def start(
        self, tensors: dict[str, Tensor], inputs: list[Tensor], seed: int, max_filled: int | None
    ) -> "PlacedCall":
        return PlacedCall(self, tensors, inputs, seed, max_filled)

    def await_passes(self, most_pending: int) -> None:
        """Waits until no more than so many of this process's additions to sums are unfinished."""
        start_s = time.monotonic()
        self.cluster.job.await_passes(most_pending)
        self.plan.meter.add_wait(time.monotonic() - start_s)

    def handle(self, link: WorkerLink, ref: Ref, device: ClusterDevice | None = None) -> Tensor:
        return RemoteTensor.from_worker(self.cluster, device or self.operands.first_devices[link], ref)

    def gradient_handles(self, link: WorkerLink, refs: Mapping[str, Ref]) -> dict[str, Tensor]:
        devices = self.operands.reads[link]
        return {name: self.handle(link, ref, devices[name]) for name, ref in refs.items()}

    def messages(self, commands: Mapping[WorkerLink, Command]) -> dict[int, bytes]:
        """Returns each worker's command as a batch without a reply."""
        for link in self.links:
            link.flush()
        return {link.process: link.single_request(commands[link], wants_reply=False) for link in self.links}


class AlternatingProgram:
    """Two programs for calls whose gradients are delayed, so that the passes of two steps can overlap."""

    def __init__(self, programs: Sequence[PlacedProgram], step: Callable[[], int]) -> None:
        self._programs, self._step = programs, step

    @property
    def is_usable(self) -> bool:
        return self._programs[0].is_usable

    def start(
        self, tensors: dict[str, Tensor], inputs: list[Tensor], seed: int, max_filled: int | None
    ) -> "PlacedCall":
        return self._programs[self._step() % 2].start(tensors, inputs, seed, max_filled)


class PlacedCall(ClusterCall):
    """A ``PendingCall`` on the devices of a program's layers."""

    def __init__(
        self,
        program: PlacedProgram,
        tensors: dict[str, Tensor],
        inputs: list[Tensor],
        seed: int,
        max_filled: int | None,
    ) -> None:
        self.program, self.tensors, cluster = program, tensors, program.cluster
        self.lanes: Mapping[int, Lane] = program.lanes
        self._binding = binding = program.operands.bind(tensors)
        inputs = [_in_reach(each, cluster) for each in inputs]
        program.await_passes(self._most_pending(None))
        if binding.sends_weights:
            program.operands.copy_own_slices(tensors)
        shares = program.plan.fields.get("microbatch_sizes", ())
        super().__init__(program, binding.own, inputs, seed, max_filled, shares)
        self._native.sends_weights = binding.sends_weights
        self._native.is_timed = program.plan.meter.is_timed
        flags: dict[str, object] = {"sends_weights": binding.sends_weights, "is_timed": self._native.is_timed}
        streamed = program.readers.streamed(inputs)
        for link in program.links:
            device, read = program.operands.first_devices[link], program.inputs[link]
            whole = sorted(read - streamed)
            sent = operands_at(cluster, device, [inputs[index] for index in whole], keeps=False, on_host=True)
            refs = [View.of(each).ref(0) for each in inputs]
            for index, each in zip(whole, sent, strict=True):
                refs[index] = each.ref
            own = flags | {"pending": self._most_pending(link)}
            if arriving := sorted(read & streamed):
                microbatches = sorted(program.microbatches[link])
                self._native.stream_inputs(link.rank, arriving, microbatches)
                own |= {"streamed_inputs": arriving, "microbatches": microbatches}
            program.check_usable()
            self._queue_start(link, binding.refs[link], refs, **own)
        program.operands.confirm(binding)
        program.plan.meter.count_call()

    def _most_pending(self, process: Process) -> int:
        """Returns how much of a process's earlier work may be unfinished when this call starts."""
        program = self.program
        most = program.plan.fields.get("pending_calls", 0)
        if self._binding.has_changed:  # no earlier pass may still read this version
            most = min(
                most, program.cluster.queued_work[process] - program.operands.version.last_work[process]
            )
        return most

    @property
    def stamps(self) -> list[Stamp]:
        """Those of its tensors, when it started."""
        return self._binding.stamps

    def keep_gradients(self) -> None:
        """Makes the next phase leave its weight gradients in the processes, for a ``GradientSum``."""
        self._native.keeps_gradients = True

    def _divided(self, gradients: Gradients) -> tuple[Gradients, dict[WorkerLink, Command], object]:
        """Returns the script's output gradients, the workers' as arguments, and what keeps those alive."""
        program, cluster, last = self.program, self.program.cluster, self.program.plan.groups[-1]
        gradients = [
            [None if each is None else _in_reach(current_values([each])[0], cluster) for each in part]
            for part in gradients
        ]
        sent: dict[tuple[WorkerLink, int], StoredView] = {}
        arguments: dict[WorkerLink, Command] = {link: {"gradients": []} for link in program.links}
        for link, device in {device.link: device for device in last if device.link and gradients}.items():
            refs: list[list[Ref | None]] = [[None] * len(part) for part in gradients]
            for microbatch in program.microbatches[link]:
                for index, each in enumerate(gradients[microbatch]):
                    if each is not None:
                        if (link, id(each)) not in sent:
                            (sent[link, id(each)],) = operands_at(cluster, device, [each], keeps=False)
                        refs[microbatch][index] = sent[link, id(each)].ref
            arguments[link] = {"gradients": refs}
        return gradients if any(device.link is None for device in last) else [], arguments, sent

    def run(self, phase: _native.Phase, gradients: Gradients) -> JoinedResult:
        program = self.program
        own, arguments, _alive = self._divided(gradients)
        program.check_usable()
        keeps = {"keeps_gradients": self._native.keeps_gradients}
        arguments = {link: {**each, **keeps} for link, each in arguments.items()}
        sends_weights, start_s = self._native.sends_weights, time.monotonic()
        parts = self._run_everywhere(phase, own, arguments, self._result_of)
        if sends_weights:
            program.operands.note_delivery(self._binding)
        joined = _joined(program, parts, self.tensors)
        program.plan.meter.add(time.monotonic() - start_s, self.traces, program.lanes)
        return joined

    def add_to(self, number: int, gradients: Gradients, scale: float) -> None:
        """See ``GradientSum.add``."""
        program = self.program
        own, arguments, _alive = self._divided(gradients)
        program.check_loaded()
        command = {"do": "accumulate", "sum": number, "call": self._number, "scale": scale}
        must_wait = bool(gradients) and not program.operands.allow_passes_behind(self._binding, self.tensors)
        messages = program.messages({link: {**command, **each} for link, each in arguments.items()})
        for process in (None, *program.links):
            program.cluster.queued_work[process] += 1
            program.operands.version.last_work[process] = program.cluster.queued_work[process]
        program.cluster.job.accumulate(messages, number, self._native, own, scale)
        if must_wait:
            program.await_passes(0)

    def _result_of(self, link: WorkerLink, reply: Reply) -> JoinedResult:
        program, (answer,) = self.program, reply.answers
        last = next((device for device in program.plan.groups[-1] if device.link is link), None)
        payload = reply.payload.clone() if answer["outputs"] else reply.payload  # which aligns it

        def output(ref: Ref) -> Tensor:
            return program.handle(link, ref, last) if ref[0] else View.in_ref(ref).on(payload)

        outputs = {index: list(map(output, refs)) for index, refs in answer["outputs"]}
        inputs = {(index, part): program.handle(link, ref) for index, part, ref in answer["inputs"]}
        return JoinedResult(outputs, program.gradient_handles(link, answer["weights"]), inputs)


class GradientSum:
    """The weight gradients of some calls of one program, which stay in its processes until they are taken.

    After a lost worker, each method raises ``Regrouped``. ``traces`` has those of each backward phase.
    """

    def __init__(self, first: PlacedCall) -> None:
        self.program, self._tensors = first.program, first.tensors
        self.traces: list[tuple[object, ...]] = []
        self._number, self._is_exchanged = next(self.program.cluster.numbers), False
        forget_with(self, self.program.links, self._number)

    def add(self, call: PlacedCall, gradients: Gradients, scale: float) -> None:
        """Adds the gradients that the call has kept, times ``scale``, without waiting.

        If it has only run forward, its backward passes run first, with the ``gradients`` of its outputs.
        """
        with self.program.cluster.regrouping():
            call.add_to(self._number, gradients, scale)

    def exchange(self) -> None:
        """Starts to bring the sums to the weights' owners."""
        program = self.program
        program.check_loaded()
        if not self._is_exchanged:
            messages = program.messages(
                {link: {"do": "exchange", "sum": self._number} for link in program.links}
            )
            self._is_exchanged = True
            with program.cluster.regrouping():
                program.cluster.job.exchange(messages, self._number)

    def take(self) -> JoinedResult:
        """Waits for the sums. It may be called once."""
        program, cluster, start_s = self.program, self.program.cluster, time.monotonic()
        self.exchange()
        parts, traces = [], []
        with cluster.regrouping():
            for link in program.links:
                cluster.start_asking(link, {"do": "take", "sum": self._number})
            gradients, own_traces = cluster.job.take(self._number)
        for link in program.links:
            answers = cluster.reply(link).answers
            program.check_loaded()
            parts.append(JoinedResult({}, program.gradient_handles(link, answers[-1]["weights"]), {}))
            traces.append(answers[-1]["traces"])
        self.traces = list(zip(own_traces, *traces, strict=True))
        joined = _joined(program, [JoinedResult({}, gradients, {}), *parts], self._tensors)
        program.plan.meter.add(time.monotonic() - start_s, list(itertools.chain(*self.traces)), program.lanes)
        return joined


def _joined(
    program: PlacedProgram, parts: Sequence[JoinedResult], weights: Mapping[str, Tensor]
) -> JoinedResult:
    """Fetches all results, except the gradients of weights that live where they were computed.

    ``parts`` has the script's results, and then those of the program's links.
    """
    cluster, script_device = program.cluster, program.cluster.script_device.torch_device
    gradients = (part.weight_gradients for part in parts)
    program.operands.join_slices(dict(zip((None, *program.links), gradients, strict=True)), weights)

    def stays(name: str, gradient: Tensor) -> bool:
        return location_of(weights[name], cluster) is location_of(gradient, cluster)

    leaving = [each for part in parts for own in part.outputs.values() for each in own]
    leaving += [each for part in parts for each in part.input_gradients.values()]
    terms = [
        (name, term, stays(name, term)) for part in parts for name, term in part.weight_gradients.items()
    ]
    leaving += [term for _, term, is_staying in terms if not is_staying]
    fetch(each.held for each in leaving if isinstance(each, Handle))

    def here(tensor: Tensor, device: torch.device = script_device) -> Tensor:
        if not isinstance(tensor, Handle):
            return tensor.to(device)
        copy = torch.empty_like(values := tensor.current(), device=device)
        _native.queue_copy(copy, values)
        return copy

    joined = JoinedResult({}, {}, {})
    for part in parts:
        joined.outputs.update({index: list(map(here, own)) for index, own in part.outputs.items()})
        for key, term in part.input_gradients.items():
            earlier = joined.input_gradients.get(key)
            joined.input_gradients[key] = here(term) if earlier is None else earlier + here(term)
    for name, found, is_staying in terms:
        weight, term = weights[name], found
        if not isinstance(weight, Handle):
            is_there = not isinstance(term, Handle) and not cluster.gpus
            term = term if is_there else here(term, weight.device)
        elif not is_staying:
            term = weight.new_empty(weight.shape).copy_(here(term))
        elif isinstance(term, Handle):
            term.held.follow(weight.held)
        earlier = joined.weight_gradients.get(name)
        joined.weight_gradients[name] = term if earlier is None else earlier.add_(term)
    return joined
