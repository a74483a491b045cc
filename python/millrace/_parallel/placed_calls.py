"""Runs a converted call on the sites of its layers."""

import itertools
import weakref
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from .. import _native
from .._convert.calls.graphs import CallGraphs
from .._convert.ir.model_format import Manifest, graphs_of, inputs_read, tensors_read
from .._errors import Error, is_process_loss
from .._formats import PlanFile
from .._remote.fleet import Fleet, Regrouped, Site
from .._remote.handle import Handle, Ref, View, site_of
from .._remote.link import Command, WorkerLink, encode_batch
from .._remote.operands import StoredView, current_values, operands_at
from .._remote.storage import fetch
from .._remote.tensor import RemoteTensor
from .timeline import Lane

Gradients = list[list[Tensor | None]]


class JoinedResult(NamedTuple):
    outputs: dict[int, list[Tensor]]
    weight_gradients: dict[str, Tensor]
    input_gradients: dict[tuple[int, int], Tensor]


def tensors_of_layers(manifest: Manifest) -> list[set[str]]:
    return [
        {*layer["parameters"], *layer["buffers"]}.union(*map(tensors_read, graphs_of(layer)))
        for layer in manifest["layers"]
    ]


def _forget_with(owner: object, links: Iterable[WorkerLink], number: int) -> None:
    for link in links:
        weakref.finalize(owner, link.forgotten.append, number)


def _in_reach(tensor: Tensor, fleet: Fleet) -> Tensor:
    """Moves a tensor from a GPU on which the ranks have no stream."""
    return tensor if tensor.is_cpu or tensor.device in fleet.gpus else tensor.to(fleet.home.device)


def _lanes_of(sites: Sequence[Site], fleet: Fleet) -> dict[int, Lane]:
    """Numbers ranks and stages as the plan does, in which streamed layers are no stages of their own."""
    lanes = {
        site.rank: Lane(index, [], site.name, site.link is not None)
        for index, site in enumerate(fleet.live_sites)
    }
    for stage, (site, _) in enumerate(itertools.groupby(sites)):
        lanes[site.rank].stages.append(stage)
    return lanes


class PlacedProgram:
    """A program in the processes of its layers. ``reads`` has each one's tensors, and their sites."""

    def __init__(
        self,
        fleet: Fleet,
        graphs: CallGraphs,
        plan: PlanFile,
        sites: list[Site],
        streamed: set[str],
        config: str,
        link_ratios: list[int],
        warn_of_codec: Callable[[str], None],
    ) -> None:
        self.streamed, self.warn_of_codec = streamed, warn_of_codec
        self.fleet, self.sites, self.number, self._epoch = fleet, sites, next(fleet.numbers), fleet.epoch
        self.lanes = _lanes_of(sites, fleet)
        manifest, statistics = graphs.manifest, graphs.manifest["statistics"]
        self.reads: dict[WorkerLink | None, dict[str, Site]] = defaultdict(dict, {None: {}})
        self.inputs: dict[WorkerLink | None, set[int]] = defaultdict(lambda: inputs_read(statistics))
        self.first_sites: dict[WorkerLink | None, Site] = {None: fleet.home}
        tensors = tensors_of_layers(manifest)
        for site, layer, names in zip(sites, manifest["layers"], tensors, strict=True):
            self.first_sites.setdefault(site.link, site)
            self.reads[site.link] = dict.fromkeys(names, site) | self.reads[site.link]
            self.inputs[site.link].update(*map(inputs_read, graphs_of(layer)))
        for link, site in self.first_sites.items():
            self.reads[link] = dict.fromkeys(tensors_read(statistics), site) | self.reads[link]
        self.links = [link for link in self.first_sites if link is not None]
        text, differentiated = graphs.native
        payload = text.encode()

        def command(link: WorkerLink | None) -> Command:
            return (
                {"do": "load", "program": self.number, "config": config}
                | {"differentiated": differentiated, "ranks": [site.rank for site in sites]}
                | {"tensors": sorted(self.reads[link]), "schedule": plan["schedule"]}
                | {"microbatches": plan["microbatches"], "recompute": plan["recompute"]}
                | {"streamed": sorted(streamed & self.reads[link].keys())}
                | {"streamed_layers": [index for index, names in enumerate(tensors) if names & streamed]}
                | {"link_ratios": link_ratios}
            )

        _forget_with(self, self.links, self.number)
        for link in self.links:
            link.queue(command(link), payload)
            fleet.start_asking(link)
        own = encode_batch(1, 0, False, [{**command(None), "bytes": len(payload)}], [payload])
        self.native = fleet.job.load(own)
        for link in self.links:
            fleet.reply(link)

    @property
    def is_usable(self) -> bool:
        return self._epoch == self.fleet.epoch

    def check_usable(self) -> None:
        if not self.is_usable:
            raise Regrouped("the workers have regrouped", code="peer-lost")

    def start(
        self, tensors: dict[str, Tensor], inputs: list[Tensor], seed: int, max_filled: int | None
    ) -> "PlacedCall":
        return PlacedCall(self, tensors, inputs, seed, max_filled)


def _for_stage(tensor: Tensor, name: str, program: PlacedProgram) -> Tensor:
    """Returns the tensor where the script's ranks read it."""
    if name in program.streamed:
        return tensor.cpu()
    return tensor if tensor.device in program.fleet.gpus else tensor.to(program.reads[None][name].device)


class PlacedCall:
    """A ``PendingCall`` on the sites of a program's layers."""

    def __init__(
        self,
        program: PlacedProgram,
        tensors: dict[str, Tensor],
        inputs: list[Tensor],
        seed: int,
        max_filled: int | None,
    ) -> None:
        self._program, self._tensors, fleet = program, tensors, program.fleet
        names = list(program.reads[None])
        own = zip(names, current_values([tensors[name] for name in names]), strict=True)
        here = {name: _for_stage(each, name, program) for name, each in own}
        inputs = [_in_reach(each, fleet) for each in inputs]
        self._native = _native.Call(program.native, here, inputs, [], seed, max_filled)
        self.sizes, self._number = self._native.sizes, next(fleet.numbers)
        self.runs_on_caller = program.native.runs_on_caller()
        self.traces: list[object] = []
        self.lanes: Mapping[int, Lane] = program.lanes
        _forget_with(self, program.links, self._number)
        for link in program.links:
            operands: dict[str, StoredView] = {}
            for site in dict.fromkeys(program.reads[link].values()):
                names = [name for name, own in program.reads[link].items() if own is site]
                operands |= zip(
                    names, operands_at(fleet, site, [tensors[name] for name in names]), strict=True
                )
            read = sorted(program.inputs[link])
            sent = operands_at(
                fleet, program.first_sites[link], [inputs[index] for index in read], keeps=False, on_host=True
            )
            refs = {index: each.ref for index, each in zip(read, sent, strict=True)}
            program.check_usable()
            link.queue(
                {
                    "do": "call",
                    "call": self._number,
                    "program": program.number,
                    "sizes": self.sizes,
                    "seed": seed,
                }
                | {"tensors": {name: each.ref for name, each in operands.items()}}
                | {"inputs": [refs.get(index) or View.of(each).ref(0) for index, each in enumerate(inputs)]}
            )

    def run(self, phase: _native.Phase, gradients: Gradients) -> JoinedResult:
        program, fleet, last = self._program, self._program.fleet, self._program.sites[-1]
        gradients = [
            [None if each is None else _in_reach(current_values([each])[0], fleet) for each in part]
            for part in gradients
        ]
        seeds = [
            [None if each is None else operands_at(fleet, last, [each], keeps=False)[0] for each in part]
            for part in (gradients if last.link else ())
        ]
        program.check_usable()
        runs: dict[WorkerLink, Command] = {}
        for link in program.links:
            link.flush()
            refs = [[each.ref if each else None for each in part] for part in seeds if link is last.link]
            runs[link] = {"do": "run", "call": self._number, "phase": int(phase), "gradients": refs}
        failures: list[Exception] = []
        self.traces = []
        try:
            requests = {link.process: link.single_request(command) for link, command in runs.items()}
            own = fleet.job.run(requests, self._native, phase, [] if last.link else gradients)
        except Error as error:
            if is_process_loss(error):
                raise fleet.regroup(error) from None
            failures.append(error)
        parts, codec_warnings = [], []
        for link in program.links:
            try:
                (answer,) = fleet.reply(link).answers
                parts.append(self._result_of(link, answer))
                self.traces.append(answer["trace"])
                codec_warnings.append(answer["codec_warning"])
            except Regrouped:
                raise
            except Exception as error:
                failures.append(error)
        if failures:
            raise failures[0]
        for warning in (own.codec_warning, *codec_warnings):
            program.warn_of_codec(warning)
        self.traces.append(_native.last_phase_trace(self._native))
        return self._joined([JoinedResult(own.outputs, own.weight_gradients, own.input_gradients), *parts])

    def _result_of(self, link: WorkerLink, answer: dict[str, Any]) -> JoinedResult:
        program = self._program

        def handle(ref: Ref, site: Site) -> Tensor:
            return RemoteTensor.from_worker(program.fleet, site, ref)

        outputs = {
            index: [handle(ref, program.sites[-1]) for ref in refs] for index, refs in answer["outputs"]
        }
        weights = {name: handle(ref, program.reads[link][name]) for name, ref in answer["weights"].items()}
        inputs = {
            (index, part): handle(ref, program.first_sites[link]) for index, part, ref in answer["inputs"]
        }
        return JoinedResult(outputs, weights, inputs)

    def _joined(self, parts: Sequence[JoinedResult]) -> JoinedResult:
        """Fetches all results, except the gradients of weights that live where they were computed."""
        fleet, home = self._program.fleet, self._program.fleet.home.device

        def stays(name: str, gradient: Tensor) -> bool:
            return site_of(self._tensors[name], fleet) is site_of(gradient, fleet)

        leaving = [each for part in parts for own in part.outputs.values() for each in own]
        leaving += [each for part in parts for each in part.input_gradients.values()]
        leaving += [
            each for part in parts for name, each in part.weight_gradients.items() if not stays(name, each)
        ]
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
            for name, term in part.weight_gradients.items():
                weight = self._tensors[name]
                if not stays(name, term):
                    term = (
                        weight.new_empty(weight.shape).copy_(here(term))
                        if isinstance(weight, Handle)
                        else here(term, weight.device)
                    )
                elif isinstance(term, Handle) and isinstance(weight, Handle):
                    term.held.follow(weight.held)
                earlier = joined.weight_gradients.get(name)
                joined.weight_gradients[name] = term if earlier is None else earlier.add_(term)
        return joined
