"""Runs a converted call on the sites of its layers."""

import itertools
import time
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence

import torch
from torch import Tensor

from ... import _native
from ..._convert.calls.graphs import CallGraphs
from ..._remote.copies import Stamp
from ..._remote.fleet import Fleet, Group, Regrouped, Reply, Site
from ..._remote.handle import Handle, Ref, View, site_of
from ..._remote.link import Command, WorkerLink
from ..._remote.operands import StoredView, current_values, operands_at
from ..._remote.storage import fetch
from ..._remote.tensor import RemoteTensor
from ..reporting.timeline import Lane
from .base import Gradients
from .placed_inputs import InputReaders
from .placed_operands import Process, ProgramOperands
from .placed_plans import PlacedPlan
from .programs import FleetCall, FleetProgram, JoinedResult, forget_with


def _in_reach(tensor: Tensor, fleet: Fleet) -> Tensor:
    """Moves a tensor from a GPU on which the ranks have no stream."""
    return tensor if tensor.is_cpu or tensor.device in fleet.gpus else tensor.to(fleet.home.device)


def _lanes_of(groups: Sequence[Group], fleet: Fleet) -> dict[int, Lane]:
    """Numbers ranks and stages as the plan does, in which streamed layers are no stages of their own."""
    lanes = {
        site.rank: Lane(index, [], site.name, site.link is not None)
        for index, site in enumerate(fleet.live_sites)
    }
    for stage, (group, _) in enumerate(itertools.groupby(groups)):
        for site in group:
            lanes[site.rank].stages.append(stage)
    return lanes


class PlacedProgram(FleetProgram):
    """A program in the processes of its layers, and in those that own its weights."""

    def __init__(
        self,
        fleet: Fleet,
        graphs: CallGraphs,
        plan: PlacedPlan,
        operands: ProgramOperands,
        config: str,
        warn_of_codec: Callable[[str], None],
    ) -> None:
        self.plan, self.operands, self.lanes = plan, operands, _lanes_of(plan.groups, fleet)
        self._regroupings = fleet.regroupings
        self.readers = InputReaders(graphs)
        self.inputs: dict[Process, set[int]] = defaultdict(self.readers.of_statistics.copy)  # that it reads
        for group, read in zip(plan.groups, self.readers.of_layers, strict=True):
            for site in group:
                self.inputs[site.link] |= read
        ranks = [0 if site.is_lost else site.rank for site in plan.ranks]  # a lost one has no stage
        super().__init__(
            fleet,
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
        for site in plan.ranks:
            self.microbatches[site.link].update(by_rank.get(site.rank, ()))

    def check_usable(self) -> None:
        if not self.is_usable:
            raise Regrouped("the workers have regrouped", code="peer-lost")

    def check_loaded(self) -> None:
        """Raises if the workers have forgotten it. After a new placement they still have it."""
        if self._regroupings != self.fleet.regroupings:
            raise Regrouped("the workers have regrouped", code="peer-lost")

    def start(
        self, tensors: dict[str, Tensor], inputs: list[Tensor], seed: int, max_filled: int | None
    ) -> "PlacedCall":
        return PlacedCall(self, tensors, inputs, seed, max_filled)

    def await_passes(self, most_pending: int) -> None:
        """Waits until no more than so many of this process's additions to sums are unfinished."""
        start_s = time.monotonic()
        self.fleet.job.await_passes(most_pending)
        self.plan.meter.add_wait(time.monotonic() - start_s)

    def handle(self, link: WorkerLink, ref: Ref, site: Site | None = None) -> Tensor:
        return RemoteTensor.from_worker(self.fleet, site or self.operands.first_sites[link], ref)

    def gradient_handles(self, link: WorkerLink, refs: Mapping[str, Ref]) -> dict[str, Tensor]:
        sites = self.operands.reads[link]
        return {name: self.handle(link, ref, sites[name]) for name, ref in refs.items()}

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


class PlacedCall(FleetCall):
    """A ``PendingCall`` on the sites of a program's layers."""

    def __init__(
        self,
        program: PlacedProgram,
        tensors: dict[str, Tensor],
        inputs: list[Tensor],
        seed: int,
        max_filled: int | None,
    ) -> None:
        self.program, self.tensors, fleet = program, tensors, program.fleet
        self.lanes: Mapping[int, Lane] = program.lanes
        self._binding = binding = program.operands.bind(tensors)
        inputs = [_in_reach(each, fleet) for each in inputs]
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
            site, read = program.operands.first_sites[link], program.inputs[link]
            whole = sorted(read - streamed)
            sent = operands_at(fleet, site, [inputs[index] for index in whole], keeps=False, on_host=True)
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
            most = min(most, program.fleet.queued_work[process] - program.operands.version.last_work[process])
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
        program, fleet, last = self.program, self.program.fleet, self.program.plan.groups[-1]
        gradients = [
            [None if each is None else _in_reach(current_values([each])[0], fleet) for each in part]
            for part in gradients
        ]
        sent: dict[tuple[WorkerLink, int], StoredView] = {}
        arguments: dict[WorkerLink, Command] = {link: {"gradients": []} for link in program.links}
        for link, site in {site.link: site for site in last if site.link and gradients}.items():
            refs: list[list[Ref | None]] = [[None] * len(part) for part in gradients]
            for microbatch in program.microbatches[link]:
                for index, each in enumerate(gradients[microbatch]):
                    if each is not None:
                        if (link, id(each)) not in sent:
                            (sent[link, id(each)],) = operands_at(fleet, site, [each], keeps=False)
                        refs[microbatch][index] = sent[link, id(each)].ref
            arguments[link] = {"gradients": refs}
        return gradients if any(site.link is None for site in last) else [], arguments, sent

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
            program.fleet.queued_work[process] += 1
            program.operands.version.last_work[process] = program.fleet.queued_work[process]
        program.fleet.job.accumulate(messages, number, self._native, own, scale)
        if must_wait:
            program.await_passes(0)

    def _result_of(self, link: WorkerLink, reply: Reply) -> JoinedResult:
        program, (answer,) = self.program, reply.answers
        last = next((site for site in program.plan.groups[-1] if site.link is link), None)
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
        self._number, self._is_exchanged = next(self.program.fleet.numbers), False
        forget_with(self, self.program.links, self._number)

    def add(self, call: PlacedCall, gradients: Gradients, scale: float) -> None:
        """Adds the gradients that the call has kept, times ``scale``, without waiting.

        If it has only run forward, its backward passes run first, with the ``gradients`` of its outputs.
        """
        with self.program.fleet.regrouping():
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
            with program.fleet.regrouping():
                program.fleet.job.exchange(messages, self._number)

    def take(self) -> JoinedResult:
        """Waits for the sums. It may be called once."""
        program, fleet, start_s = self.program, self.program.fleet, time.monotonic()
        self.exchange()
        parts, traces = [], []
        with fleet.regrouping():
            for link in program.links:
                fleet.start_asking(link, {"do": "take", "sum": self._number})
            gradients, own_traces = fleet.job.take(self._number)
        for link in program.links:
            answers = fleet.reply(link).answers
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
    fleet, home = program.fleet, program.fleet.home.device
    gradients = (part.weight_gradients for part in parts)
    program.operands.join_slices(dict(zip((None, *program.links), gradients, strict=True)), weights)

    def stays(name: str, gradient: Tensor) -> bool:
        return site_of(weights[name], fleet) is site_of(gradient, fleet)

    leaving = [each for part in parts for own in part.outputs.values() for each in own]
    leaving += [each for part in parts for each in part.input_gradients.values()]
    terms = [
        (name, term, stays(name, term)) for part in parts for name, term in part.weight_gradients.items()
    ]
    leaving += [term for _, term, is_staying in terms if not is_staying]
    fetch(each.held for each in leaving if isinstance(each, Handle))

    def here(tensor: Tensor, device: torch.device = home) -> Tensor:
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
            is_there = not isinstance(term, Handle) and not fleet.gpus
            term = term if is_there else here(term, weight.device)
        elif not is_staying:
            term = weight.new_empty(weight.shape).copy_(here(term))
        elif isinstance(term, Handle):
            term.held.follow(weight.held)
        earlier = joined.weight_gradients.get(name)
        joined.weight_gradients[name] = term if earlier is None else earlier.add_(term)
    return joined
