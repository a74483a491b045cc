"""The workers of a model whose weights are placed on several hosts or devices."""

import contextlib
import weakref
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import TypeVar

import torch
from torch import Tensor
from torch.nn import Module
from torch.optim import Optimizer

from ... import _torch
from ..._convert.calls.computation import Computation
from ..._convert.calls.conversion import AsPlaced
from ..._convert.calls.graphs import CallGraphs
from ..._convert.capture import row_kernels
from ..._convert.ir.model_format import graphs_of
from ..._convert.module.layouts import is_expanded
from ..._errors import Error, is_process_loss
from ..._launch.hosts import in_phase
from ..._remote import alignment, hooks, optimizers, start
from ..._remote.cluster import Cluster, ClusterDevice, Regrouped
from ..._remote.cluster_model import ClusterModel
from ..._remote.fitting import ChooseDevices
from ..._remote.handle import Handle, location_of
from ..._remote.placement import Placement
from ..._remote.planning import DevicePlanner
from ..._remote.prefetch import prefetch_likely
from ..._remote.structure import weights_of
from ..._remote.tensor import fetched
from ..._reports.console import Console
from ..._script.devices import device_among, returned
from ..._script.memory import OptimizerNeeds
from ..._wording import byte_count
from .. import world
from ..layout import CallPlan, Layout
from ..reporting.report import HostRows, Report
from .accumulation import Accumulation
from .base import LoadedProgram, Workers
from .device_map import DeviceMap, remove_device_map
from .hub_kernels import HUB_KERNELS_NOTE, SuspendedKernels
from .placed_calls import AlternatingProgram, PlacedProgram
from .placed_keys import LayoutKeys
from .placed_operands import ProgramOperands
from .placed_plans import PlacedPlan, PlacedPlans
from .placed_status import PlacedStatus
from .replanner import Replanner
from .weight_versions import WeightVersions

_R = TypeVar("_R")
_LONG_TRANSFER_BYTES = 32 << 20
_DELAY_NOTE = (
    "each step applies the gradients of the step before, so the first has none, and a resumed run drops one"
)
_DELAY_IN_PYTHON = (
    "this call would run in Python, where its gradients cannot be delayed; leave out the schedule, or see "
    "millrace.explain for why it does not convert"
)
_STREAMED_HEAD = (
    "its last layer's weight has no room on the GPU, so Python code that goes where that weight is, as TRL's "
    "loss does, computes on the CPU; pass quantize=, or use a smaller batch"
)


def _overruling(layout: Layout, cluster: Cluster) -> ChooseDevices | None:
    """Returns what takes the planner's place: the weights' present GPUs, or process 0's plan.

    Processes that average gradients need equal placements, because a bucket holds those of one GPU.
    """
    if layout.keeps_devices:
        return lambda costs, _: [location_of(weights[0], cluster) for weights in costs.weights]
    if (agree := layout.agree) is not None:
        return lambda _, devices: [
            cluster.devices[index] for index in agree([device.index for device in devices])
        ]
    return None


class PlacedWorkers(Workers):
    """Each layer of a call runs where its weights are, so the placement decides the stages."""

    def __init__(self, layout: Layout, model: Module, cluster: Cluster, report: Report) -> None:
        super().__init__(layout, model)
        self.lock, self._cluster, self._report = cluster.lock, cluster, report
        self._console = Console(int(report.verbose))
        self._supplied = set[ClusterDevice]()  # those that have been sent weights
        overrule = _overruling(layout, cluster)
        self._keys = keys = LayoutKeys(layout, cluster, is_overruled=overrule is not None)
        self._model = weakref.ref(model)
        self._hub_kernels = SuspendedKernels(model)
        if self._hub_kernels and self.has_gpus:
            report.note(HUB_KERNELS_NOTE)
        with self.lock:
            cluster_model, codec = (
                ClusterModel(cluster, layout.parallel),
                layout.parallel.get("boundary_codec", "none"),
            )
            planner = DevicePlanner(
                cluster, cluster_model, layout.runner_config, codec, layout.trained_weights, layout.delays
            )
            self.placement = Placement(model, cluster, planner, overrule)
        self._plans = PlacedPlans(layout, self.placement, report, keys)
        self._replanner = Replanner(self.placement, self._plans, report)
        self._status = PlacedStatus(self.placement, self._plans, self._replanner)
        self._has_optimizer, self._has_prefetched, self._is_between_steps = False, False, True
        if cluster.hosts is not None:
            report.hosts, report.describe_hosts = cluster.hosts, self._describe_hosts
        self.accumulation = Accumulation(cluster, layout.delays)
        self._versions = WeightVersions(self.placement.copies)
        optimizers.step_listeners.add(self)
        if layout.delays:
            report.note(_DELAY_NOTE)
        self._device_map = DeviceMap.install(model, cluster.gpus) if cluster.gpus else None
        self._update_device_map()
        if cluster.gpus:
            hooks.models_on_gpus[model] = self._refresh

    def _describe_hosts(self) -> HostRows:
        with self.lock:
            transfers, _ = self._replanner.transfers or ("", ())
            return HostRows(self._status.rows(), self._status.conclusion(), transfers)

    def _update_device_map(self) -> None:
        def name_of_device(weight: Tensor) -> str | None:
            device = self.placement.weights.device_of_weight(weight)
            if device is None or device.link:
                return None if device is None else device.name
            # Transformers' Trainer would wrap a model whose map names only that trainer's own device.
            is_only_gpu = len(self._cluster.devices) == 1 and device.torch_device == torch.device("cuda", 0)
            hides_index = is_only_gpu and torch.cuda.device_count() > 1 and world.size() <= 1
            return device.torch_device.type if hides_index else str(device.torch_device)

        if self._device_map is not None:
            self._device_map.describe(name_of_device)

    @property
    def has_gpus(self) -> bool:
        return any(device.torch_device.type != "cpu" for device in self._cluster.devices)

    @property
    def streams(self) -> bool:
        return bool(self.placement.weights.streamed)

    @property
    def script_share(self) -> float:
        used = (
            self.placement.profiled.plan.used_devices
            if self.placement.profiled
            else self._cluster.live_devices
        )
        return min(1.0, self._cluster.script_device.flops_per_s / sum(device.flops_per_s for device in used))

    @property
    def as_placed(self) -> AsPlaced | None:
        @contextlib.contextmanager
        def running() -> Iterator[None]:
            self._send_weights()
            with alignment.aligned(self._cluster.gpus, in_checks=True):
                yield
            self.placement.weights.streamed.after_python()

        return running if self.has_gpus else None

    @property
    def spare_bytes(self) -> int:
        return self._plans.spare_bytes

    def before_call(self) -> None:
        self._refresh(trains=torch.is_grad_enabled())
        super().before_call()
        if self.accumulation.is_within_step:
            return
        self.placement.copies.update_count += 1
        if torch.is_grad_enabled() and not self.why_unavailable():
            with self.lock:
                self._admit_newcomers()
                self._replanner.correct()

    def _admit_newcomers(self) -> None:
        """Takes in the hosts that have returned or are new, unless a step has begun."""
        if self._is_between_steps and self._cluster.has_newcomers:
            self.accumulation.await_delayed()
            self._report.timeline.note_extra_work()
            for name in self._cluster.admit_newcomers():
                self._report.say(f"{name} has joined")
            self._refresh(trains=True)
        self._is_between_steps = not self._has_optimizer

    def _updates_model(self, optimizer: Optimizer) -> bool:
        known = self.placement.weights.by_id
        return any(id(each) in known for group in optimizer.param_groups for each in group["params"])

    def before_step(self, optimizer: Optimizer) -> None:
        if self._updates_model(optimizer):
            self.accumulation.settle()

    def after_step(self, optimizer: Optimizer) -> None:
        if self._updates_model(optimizer):
            self.accumulation.end_step()
            self._versions.keep(self.placement.weights.by_id.keys())
            self.placement.end_step()
            self._plans.end_step()
            self._replanner.end_step()
            self._has_optimizer = self._is_between_steps = True
            with self.lock:
                self._status.end_step()

    def for_passes(self, tensors: dict[str, Tensor], weights: Mapping[str, Tensor]) -> dict[str, Tensor]:
        if not self.accumulation.delays:
            return tensors
        names = [name for name, each in weights.items() if self.placement.weights.is_trained(each)]
        keys, own = [id(weights[name]) for name in names], [tensors[name] for name in names]
        return tensors | dict(
            zip(names, self._versions.copies(self.accumulation.steps, keys, own), strict=True)
        )

    def _refresh(self, trains: bool = False) -> None:
        """Places new and replaced weights. Only a call that ``trains`` checks that training fits."""
        if not self.why_unavailable():
            with self.lock:
                self.placement.refresh(trains)
                self.placement.weights.streamed.after_python()

    def _use_optimizer(self, needs: OptimizerNeeds) -> None:
        with self.lock:
            self._plans.use_optimizer(needs)

    def before_conversion(self) -> None:
        if self._cluster.links and not self._supplied and not self._has_prefetched:
            self._has_prefetched = True
            with self.lock, contextlib.suppress(Regrouped), self._cluster.regrouping():
                prefetch_likely(self.placement.weights)

    def before_kernels(self) -> None:
        with self.lock, self._status.preparing():
            self.repeating(self._cluster.settle_speeds)

    def before_python(self) -> None:
        if self.accumulation.delays and torch.is_grad_enabled():
            raise Error(_DELAY_IN_PYTHON, code="unsupported", key="parallel.schedule")
        self._send_weights()
        if (model := self._model()) is not None and self._cluster.gpus and self.streams:
            last = weights_of(model)[-1]
            if last in self.placement.weights.streamed and last.dim() > 1:
                self._report.warn_once("", _STREAMED_HEAD)

    def _send_weights(self) -> None:
        if not self.why_unavailable():
            with self.lock:
                self.repeating(self.placement.follow_speeds)
                self.repeating(lambda: self.placement.assignment.upload(self._show_progress))
                self.placement.weights.streamed.before_python()

    def enter(self, module: Module) -> None:
        self.placement.weights.streamed.enter(module)
        device = self.placement.weights.device_of_module(module)
        self._cluster.current = device if device is not None and not device.is_lost else self._cluster.current

    def may_open(self, path: str, module: Module) -> bool:
        """False for a repeated block at one device, whose operators then run there one by one.

        An item of a list that holds most of the weights is no such block.
        """
        devices = set(map(self.placement.weights.device_of_weight, module.parameters()))
        return len(devices) > 1 or not path[-1:].isdigit() or self.placement.may_replan(module.parameters())

    def ordinary(self, output: _R, given: Sequence[Tensor]) -> _R:
        handles = {id(each): each for each in _torch.tree_leaves(output) if isinstance(each, Handle)}
        uses = Counter(each.held for each in (*handles.values(), *given) if isinstance(each, Handle))
        # Those that share their memory stay handles, because copies of them would not.
        results = {
            key: fetched(each)
            for key, each in handles.items()
            if uses[each.held] == 1 and not each.held.is_weight and not is_expanded(each)
        }
        if results:
            output = _torch.tree_map_only(Handle, lambda each: results.get(id(each), each), output)
        return returned(output, device_among(given)) if self._cluster.gpus and given else output

    def repeating(self, work: Callable[[], _R]) -> _R:
        """Each attempt starts with a placement for the present hosts, whoever has noticed their change."""
        repetitions = 2 * len(self._cluster.links)  # an outage may also end a call without a loss
        while True:
            if self.placement.hosts.is_stale and not self.why_unavailable():
                self.placement.refresh()
            try:
                return work()
            except Regrouped:
                if (repetitions := repetitions - 1) < 0:
                    raise

    def plan(
        self,
        graphs: CallGraphs,
        order: str | None,
        computation: Computation,
        inputs: Sequence[Tensor],
        weights: Mapping[str, Tensor],
    ) -> CallPlan:
        with self.placement.hosts.staying_current(), self._status.preparing():
            self.placement.follow_speeds()
            if order is None:
                self._follow_layout(weights)
                return self._plans.for_evaluation(graphs, len(inputs[0]), weights)
            self._optimizer.start()
            main = self._plans.main
            with in_phase(self._cluster.hosts, "profiling and planning"):
                plan = self._plans.for_training(graphs, order, computation.checkpoints, inputs, weights)
        if main is None or self._plans.main is None or main.placed.groups != self._plans.main.placed.groups:
            self._status.note_plan()
        self._update_device_map()
        return plan

    def _follow_layout(self, weights: Mapping[str, Tensor]) -> None:
        try:
            self.placement.follow_layout(self._keys.keys, weights.values())
        except Error as error:
            if is_process_loss(error):
                raise
            self._report.warn_once("", f"its layout has no effect before it trains, because {error.message}")
        self._update_device_map()

    def load(
        self, graphs: CallGraphs, tensors: dict[str, Tensor], plan: CallPlan, weights: Mapping[str, Tensor], /
    ) -> LoadedProgram:
        assert isinstance(plan, PlacedPlan)
        for layer, group in zip(graphs.manifest["layers"], plan.groups, strict=True):
            device = max(group, key=lambda device: device.link is not None)
            nodes = (node for graph in graphs_of(layer) for node in graph["nodes"])
            if device.link is not None and any(node["op"] == row_kernels.OPERATOR for node in nodes):
                raise Error(
                    f"'{layer['name']}' calls a Triton kernel, which {device.name} cannot", code="unsupported"
                )
        with (
            self.placement.hosts.staying_current(),
            in_phase(self._cluster.hosts, "loading the layers on their hosts"),
            self._status.preparing(),
        ):
            program = self._load(graphs, tensors, plan, weights)
        if (hosts := self._cluster.hosts) is not None and hosts.present_phase:
            hosts.set_phase("running the first call")
        return program

    def _load(
        self, graphs: CallGraphs, tensors: dict[str, Tensor], plan: PlacedPlan, weights: Mapping[str, Tensor]
    ) -> LoadedProgram:
        self.placement.assignment.upload(self._show_progress)
        programs, config, accumulation = [], self._layout.runner_config, self.accumulation
        for version in range(2 if accumulation.delays else 1):
            operands = ProgramOperands(graphs, plan, weights, self.placement, version)
            operands.bind(tensors, self._show_progress)  # sends the replicas' frozen weights
            self.placement.hosts.check_current()  # or the workers would get a plan with the wrong ranks
            programs.append(PlacedProgram(self._cluster, graphs, plan, operands, config, self.warn_of_codec))
        return (
            AlternatingProgram(programs, lambda: accumulation.steps) if accumulation.delays else programs[0]
        )

    def _show_progress(self, device: ClusterDevice, sent: int, cached: int, total: int) -> None:
        line = (
            f"millrace: sending weights to {device.name}: {byte_count(sent + cached)} of {byte_count(total)}"
        )
        line += f" ({byte_count(cached)} from its cache)" if cached else ""
        if total >= _LONG_TRANSFER_BYTES or (sent + cached == total and device not in self._supplied):
            self._console.step(line, line)
        if sent + cached == total:
            self._console.finish()
            self._supplied.add(device)

    def return_weights(self) -> None:
        with self.lock:
            self._report.forget_hosts()
            self.accumulation.close()
            self._versions.keep(())
            self.placement.assignment.release()
            if (model := self._model()) is not None:
                hooks.models_on_gpus.pop(model, None)
                remove_device_map(model)
            self._hub_kernels.restore()
            if self.placement.assignment.close() and not start.is_permanent(self._cluster):
                self._cluster.close()

    def stop(self) -> None:
        """Leaves the cluster. Its worker processes end once no handle needs them."""
        optimizers.step_listeners.discard(self)
        self._report.forget_hosts()
        if self._cluster.close.alive:  # at exit, the workers end before the model
            with contextlib.suppress(Error):  # nobody is left to read these gradients
                self.accumulation.close()
        self._plans.forget_weights()
        self.placement.assignment.close()
