"""The workers of a model whose weights are placed on several hosts or devices."""

import contextlib
import weakref
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import TypeVar

import torch
from torch import Tensor
from torch.nn import Module

from ... import _torch
from ..._console import Console
from ..._convert.calls.computation import Computation
from ..._convert.calls.conversion import AsPlaced
from ..._convert.calls.graphs import CallGraphs
from ..._convert.capture import row_kernels
from ..._convert.ir.model_format import graphs_of
from ..._devices import device_among, returned
from ..._errors import Error
from ..._remote import alignment, hooks, start
from ..._remote.cluster import FleetCluster
from ..._remote.fleet import Fleet, Regrouped, Site
from ..._remote.handle import Handle, site_of
from ..._remote.placement import ChooseSites, Placement
from ..._remote.planning import SitePlanner
from ..._remote.structure import weights_of
from ..._remote.tensor import fetched
from ..._script_memory import OptimizerNeeds
from ..._wording import byte_count
from .. import world
from ..layout import CallPlan, Layout
from ..reporting.report import Report
from .base import Workers
from .device_map import DeviceMap, remove_device_map
from .hub_kernels import HUB_KERNELS_NOTE, SuspendedKernels
from .placed_calls import PlacedProgram
from .placed_plans import PlacedPlan, PlacedPlans, sites_in_file, warn_of_ignored

_R = TypeVar("_R")
_LONG_TRANSFER_BYTES = 32 << 20
_STREAMED_HEAD = (
    "its last layer's weight has no room on the GPU, so Python code that goes where that weight is, as TRL's "
    "loss does, computes on the CPU; pass quantize=, or use a smaller batch"
)


def _overruling(layout: Layout, fleet: Fleet) -> ChooseSites | None:
    """Returns what takes the planner's place: the weights' present GPUs, or process 0's plan.

    Processes that average gradients need equal placements, because a bucket holds those of one GPU.
    """
    if layout.keeps_devices:
        return lambda costs, _: [site_of(weights[0], fleet) for weights in costs.weights]
    if (agree := layout.agree) is not None:
        return lambda _, sites: [fleet.sites[index] for index in agree([site.index for site in sites])]
    return None


def _follow_keys(layout: Layout, fleet: Fleet, is_overruled: bool) -> dict[str, Site]:
    """Returns each layer's site by a plan file, if there is one. Warns of keys that have no effect."""
    ignored, sites = layout.keys_without_placed_effect(), {}
    if "plan" not in ignored and (path := layout.parallel.get("plan", "placement")) != "placement":
        ignored = [key for key in ignored if key != "workers"]  # it only says how many the file has
        if is_overruled:
            warn_of_ignored("plan", "the device map or the launcher's first process places the weights")
        else:
            sites = sites_in_file(path, fleet.sites)
    if ignored:
        warn_of_ignored(ignored[0])
    return sites


class PlacedWorkers(Workers):
    """Each layer of a call runs where its weights are, so the placement decides the stages."""

    def __init__(self, layout: Layout, model: Module, fleet: Fleet, report: Report) -> None:
        super().__init__(layout, model)
        self.lock, self._fleet, self._report = fleet.lock, fleet, report
        self._console = Console(int(report.verbose))
        self._supplied = set[Site]()  # those that have been sent weights
        overrule = _overruling(layout, fleet)
        file_sites = _follow_keys(layout, fleet, is_overruled=overrule is not None)
        self._model = weakref.ref(model)
        self._hub_kernels = SuspendedKernels(model)
        if self._hub_kernels and self.has_gpus:
            report.note(HUB_KERNELS_NOTE)
        with self.lock:
            cluster, codec = (
                FleetCluster(fleet, layout.parallel),
                layout.parallel.get("boundary_codec", "none"),
            )
            planner = SitePlanner(fleet, cluster, layout.runner_config, codec)
            self.placement = Placement(model, fleet, planner, layout.trained_weights, overrule)
        self._plans = PlacedPlans(layout, self.placement, report, file_sites)
        self._device_map = DeviceMap.install(model, fleet.gpus) if fleet.gpus else None
        self._update_device_map()
        if fleet.gpus:
            hooks.models_on_gpus[model] = self._refresh

    def _update_device_map(self) -> None:
        def name_of_site(weight: Tensor) -> str | None:
            site = self.placement.weights.site_of_weight(weight)
            if site is None or site.link:
                return None if site is None else site.name
            # Transformers' Trainer would wrap a model whose map names only that trainer's own device.
            is_only_gpu = len(self._fleet.sites) == 1 and site.device == torch.device("cuda", 0)
            hides_index = is_only_gpu and torch.cuda.device_count() > 1 and world.size() <= 1
            return site.device.type if hides_index else str(site.device)

        if self._device_map is not None:
            self._device_map.describe(name_of_site)

    @property
    def has_gpus(self) -> bool:
        return any(site.device.type != "cpu" for site in self._fleet.sites)

    @property
    def streams(self) -> bool:
        return bool(self.placement.weights.streamed)

    @property
    def as_placed(self) -> AsPlaced | None:
        @contextlib.contextmanager
        def running() -> Iterator[None]:
            self._send_weights()
            with alignment.aligned(self._fleet.gpus, in_checks=True):
                yield
            self.placement.weights.streamed.after_python()

        return running if self.has_gpus else None

    @property
    def spare_bytes(self) -> int:
        return self._plans.spare_bytes

    def before_call(self) -> None:
        self._refresh(trains=torch.is_grad_enabled())
        super().before_call()
        if self._optimizer.is_known:
            self._plans.forget_weights()

    def _refresh(self, trains: bool = False) -> None:
        """Places new and replaced weights. Only a call that ``trains`` checks that training fits."""
        if not self.why_unavailable():
            with self.lock:
                self.placement.refresh(trains)
                self.placement.weights.streamed.after_python()

    def _use_optimizer(self, needs: OptimizerNeeds) -> None:
        with self.lock:
            self._plans.use_optimizer(needs)

    def before_python(self) -> None:
        self._send_weights()
        if (model := self._model()) is not None and self._fleet.gpus and self.streams:
            last = weights_of(model)[-1]
            if last in self.placement.weights.streamed and last.dim() > 1:
                self._report.warn_once("", _STREAMED_HEAD)

    def _send_weights(self) -> None:
        if not self.why_unavailable():
            with self.lock:
                self.repeating(lambda: self.placement.upload(self._show_progress))
                self.placement.weights.streamed.before_python()

    def enter(self, module: Module) -> None:
        self.placement.weights.streamed.enter(module)
        site = self.placement.weights.site_of_module(module)
        self._fleet.current = site if site is not None and not site.is_lost else self._fleet.current

    def may_open(self, path: str, module: Module) -> bool:
        """False for a repeated block at one site, whose operators then run there one by one."""
        sites = set(map(self.placement.weights.site_of_weight, module.parameters()))
        return len(sites) > 1 or not path[-1:].isdigit()

    def ordinary(self, output: _R, given: Sequence[Tensor]) -> _R:
        def is_result(leaf: object) -> bool:
            return isinstance(leaf, Handle) and not leaf.held.is_weight

        has_handles = any(map(is_result, _torch.tree_leaves(output)))
        output = _torch.tree_map_only(is_result, fetched, output) if has_handles else output
        return returned(output, device_among(given)) if self._fleet.gpus and given else output

    def repeating(self, work: Callable[[], _R]) -> _R:
        for _ in self._fleet.links:
            try:
                return work()
            except Regrouped:
                self.placement.refresh()
        return work()

    def plan(
        self,
        graphs: CallGraphs,
        order: str | None,
        computation: Computation,
        inputs: Sequence[Tensor],
        weights: Mapping[str, Tensor],
    ) -> CallPlan:
        if order is None:
            return self._plans.for_evaluation(graphs, len(inputs[0]), weights)
        self._optimizer.start()
        plan = self._plans.for_training(graphs, order, computation.checkpoints, inputs, weights)
        self._update_device_map()
        return plan

    def load(self, graphs: CallGraphs, tensors: dict[str, Tensor], plan: CallPlan, /) -> PlacedProgram:
        assert isinstance(plan, PlacedPlan)
        for layer, site in zip(graphs.manifest["layers"], plan.sites, strict=True):
            nodes = (node for graph in graphs_of(layer) for node in graph["nodes"])
            if site.link is not None and any(node["op"] == row_kernels.OPERATOR for node in nodes):
                raise Error(
                    f"'{layer['name']}' calls a Triton kernel, which {site.name} cannot", code="unsupported"
                )
        self.placement.upload(self._show_progress)
        return PlacedProgram(self._fleet, graphs, plan, self._layout.runner_config, self.warn_of_codec)

    def _show_progress(self, site: Site, sent: int, cached: int, total: int) -> None:
        line = f"millrace: sending weights to {site.name}: {byte_count(sent + cached)} of {byte_count(total)}"
        line += f" ({byte_count(cached)} from its cache)" if cached else ""
        if total >= _LONG_TRANSFER_BYTES or (sent + cached == total and site not in self._supplied):
            self._console.step(line, line)
        if sent + cached == total:
            self._console.finish()
            self._supplied.add(site)

    def return_weights(self) -> None:
        with self.lock:
            self.placement.release()
            if (model := self._model()) is not None:
                hooks.models_on_gpus.pop(model, None)
                remove_device_map(model)
            self._hub_kernels.restore()
            if self.placement.close() and not start.is_permanent(self._fleet):
                self._fleet.close()

    def stop(self) -> None:
        """Leaves the fleet. Its worker processes end once no handle needs them."""
        self._plans.forget_weights()
        self.placement.close()
