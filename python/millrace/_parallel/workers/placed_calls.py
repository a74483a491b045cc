"""Runs a converted call on the sites of its layers."""

import itertools
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from ... import _native
from ..._convert.calls.graphs import CallGraphs
from ..._convert.ir.model_format import graphs_of, inputs_read, tensors_read
from ..._remote.fleet import Fleet, Regrouped, Site
from ..._remote.handle import Handle, Ref, View, site_of
from ..._remote.link import WorkerLink
from ..._remote.operands import StoredView, current_values, operands_at
from ..._remote.storage import fetch
from ..._remote.tensor import RemoteTensor
from ..reporting.timeline import Lane
from .base import Gradients
from .placed_plans import PlacedPlan, tensors_of_layers
from .programs import FleetCall, FleetProgram, JoinedResult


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


class PlacedProgram(FleetProgram):
    """A program in the processes of its layers. ``reads`` has each one's tensors, and their sites."""

    def __init__(
        self,
        fleet: Fleet,
        graphs: CallGraphs,
        plan: PlacedPlan,
        config: str,
        warn_of_codec: Callable[[str], None],
    ) -> None:
        self.sites, self.streamed, self.lanes = plan.sites, plan.streamed, _lanes_of(plan.sites, fleet)
        manifest, statistics = graphs.manifest, graphs.manifest["statistics"]
        self.reads: dict[WorkerLink | None, dict[str, Site]] = defaultdict(dict, {None: {}})
        self.inputs: dict[WorkerLink | None, set[int]] = defaultdict(lambda: inputs_read(statistics))
        self.first_sites: dict[WorkerLink | None, Site] = {None: fleet.home}
        tensors = tensors_of_layers(manifest)
        for site, layer, names in zip(plan.sites, manifest["layers"], tensors, strict=True):
            self.first_sites.setdefault(site.link, site)
            self.reads[site.link] = dict.fromkeys(names, site) | self.reads[site.link]
            self.inputs[site.link].update(*map(inputs_read, graphs_of(layer)))
        for link, site in self.first_sites.items():
            self.reads[link] = dict.fromkeys(tensors_read(statistics), site) | self.reads[link]
        ranks = [0 if site.is_lost else site.rank for site in plan.ranks]  # a lost one has no stage
        super().__init__(
            fleet,
            graphs,
            plan.fields,
            ranks,
            self.reads,
            config,
            warn_of_codec,
            plan.streamed,
            plan.link_ratios,
        )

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
        self._program, self._tensors, fleet = program, tensors, program.fleet
        names = list(program.reads[None])
        own = zip(names, current_values([tensors[name] for name in names]), strict=True)
        here = {name: _for_stage(each, name, program) for name, each in own}
        inputs = [_in_reach(each, fleet) for each in inputs]
        super().__init__(program, here, inputs, seed, max_filled)
        self.lanes: Mapping[int, Lane] = program.lanes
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
            self._queue_start(
                link,
                {name: each.ref for name, each in operands.items()},
                [refs.get(index) or View.of(each).ref(0) for index, each in enumerate(inputs)],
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
        refs = [[each.ref if each else None for each in part] for part in seeds]
        arguments = {link: {"gradients": refs if link is last.link else []} for link in program.links}
        return self._joined(
            self._run_everywhere(phase, [] if last.link else gradients, arguments, self._result_of)
        )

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
