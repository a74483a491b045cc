"""The workers of a model whose weights are placed on several hosts or devices."""

import contextlib
import itertools
import json
import weakref
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TypeVar

import torch
from torch import Tensor
from torch.nn import Module

from .. import _native, _torch
from .._console import Console
from .._convert.calls.computation import Computation
from .._convert.calls.conversion import ONE_SAMPLE, AsPlaced
from .._convert.calls.graphs import CallGraphs
from .._convert.capture import row_kernels
from .._convert.ir import half
from .._convert.ir.model_format import graphs_of
from .._convert.module.elsewhere import with_examples
from .._devices import device_among, moved, returned
from .._errors import Error, warn
from .._formats import PlanFile
from .._remote import alignment, hooks, start
from .._remote.fleet import Fleet, Regrouped, Site
from .._remote.handle import Handle, site_of
from .._remote.placement import ChooseSites, Placement
from .._remote.planning import SitePlan, SitePlanner
from .._remote.sites import size_of
from .._remote.streaming import LAYOUT_KEYS, resident_bytes
from .._remote.structure import LayerCosts, weights_of
from .._remote.tensor import fetched
from .._wording import byte_count, counted
from . import world
from .device_map import DeviceMap, remove_device_map
from .hub_kernels import HUB_KERNELS_NOTE, SuspendedKernels
from .layout import CallPlan, Layout, elements
from .placed_calls import PlacedProgram, tensors_of_layers
from .report import Report, span
from .workers import Workers

_R = TypeVar("_R")
_LONG_TRANSFER_BYTES = 32 << 20
_SHORT_OF_MEMORY = 0.75  # the share of a site's memory from which longer inputs are planned again
_GROWTH_IN_SHORT_MEMORY = 1.2
_STREAMED_HEAD = (
    "its last layer's weight has no room on the GPU, so Python code that goes where that weight is, as TRL's "
    "loss does, computes on the CPU; pass quantize=, or use a smaller batch"
)
_FULL_PIPELINE = 0.75  # the share of the time in which equal stages compute


@dataclass(eq=False, kw_only=True)
class PlacedPlan(CallPlan):
    sites: list[Site]  # by layer
    link_ratios: list[int] = field(default_factory=list)  # see SitePlan

    @property
    def stages(self) -> int:
        """The schedule gives each streamed layer a stage of its own, which does not count here."""
        return len(list(itertools.groupby(self.sites)))


def _overruling(layout: Layout, fleet: Fleet) -> ChooseSites | None:
    """Returns what takes the planner's place: the weights' present GPUs, or process 0's plan.

    Processes that average gradients need equal placements, because a bucket holds those of one GPU.
    """
    if layout.keeps_devices:
        return lambda costs, _: [site_of(weights[0], fleet) for weights in costs.weights]
    if (agree := layout.agree) is not None:
        return lambda _, sites: [fleet.sites[index] for index in agree([site.index for site in sites])]
    return None


class PlacedWorkers(Workers):
    """Each layer of a call runs where its weights are, so the placement decides the stages."""

    def __init__(self, layout: Layout, model: Module, fleet: Fleet, report: Report) -> None:
        super().__init__(layout, model)
        self.lock, self._fleet, self._report = fleet.lock, fleet, report
        # Each profile has the first plan that was made of it, which tells the inputs that it suits.
        self._profiles: dict[object, tuple[CallPlan, dict[str, object]]] = {}
        self._plans: dict[object, PlacedPlan] = {}
        self._spare_bytes, self._described, self._warned = 0, list[object](), False
        self._console = Console(int(report.verbose))
        self._supplied = set[Site]()  # those that have been sent weights
        if ignored := [key for key in LAYOUT_KEYS if key in layout.parallel]:
            warn(f"millrace: parallel[{ignored[0]!r}] has no effect, because each host or GPU runs one stage")
        self._model = weakref.ref(model)
        self._hub_kernels = SuspendedKernels(model)
        if self._hub_kernels and self.has_gpus:
            report.note(HUB_KERNELS_NOTE)
        self._threads: int = layout.parallel.get("threads", fleet.home.threads)
        with self.lock:
            planner = SitePlanner(fleet, layout.parallel, layout.runner_config)
            self.placement = Placement(
                model, fleet, planner, layout.trained_weights, _overruling(layout, fleet)
            )
        self._device_map = DeviceMap.install(model, fleet.gpus) if fleet.gpus else None
        self._update_device_map()
        if fleet.gpus:
            hooks.models_on_gpus[model] = lambda: self.before_call(is_call=False)

    def _update_device_map(self) -> None:
        def name_of_site(weight: Tensor) -> str | None:
            site = self.placement.site_of_weight(weight)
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
        return bool(self.placement.streamed)

    @property
    def as_placed(self) -> AsPlaced | None:
        @contextlib.contextmanager
        def running() -> Iterator[None]:
            self._send_weights()
            with alignment.aligned(self._fleet.gpus, in_checks=True):
                yield
            self.placement.streamed.after_python()

        return running if self.has_gpus else None

    @property
    def spare_bytes(self) -> int:
        return self._spare_bytes

    def before_call(self, is_call: bool = True) -> None:
        """Also follows ``Module.to``, which is no sign that the weights will be trained."""
        if not self.why_unavailable():
            with self.lock:
                self.placement.refresh(trains=is_call and torch.is_grad_enabled())
                self.placement.streamed.after_python()

    def before_python(self) -> None:
        self._send_weights()
        if (model := self._model()) is not None and self._fleet.gpus and self.streams:
            last = weights_of(model)[-1]
            if last in self.placement.streamed and last.dim() > 1:
                self._report.warn_once("", _STREAMED_HEAD)

    def _send_weights(self) -> None:
        if not self.why_unavailable():
            with self.lock:
                self.repeating(lambda: self.placement.upload(self._show_progress))
                self.placement.streamed.before_python()

    def enter(self, module: Module) -> None:
        self.placement.streamed.enter(module)
        site = self.placement.site_of_module(module)
        self._fleet.current = site if site is not None and not site.is_lost else self._fleet.current

    def may_open(self, path: str, module: Module) -> bool:
        """One of the repeated blocks runs operator by operator, so that its activations stay at its site."""
        sites = set(map(self.placement.site_of_weight, module.parameters()))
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
        manifest, samples = graphs.manifest, len(inputs[0])
        names = [layer["name"] for layer in manifest["layers"]]
        layers = [[weights[name] for name in sorted(read)] for read in tensors_of_layers(manifest)]
        given, note = self._given_keys(graphs, computation, samples)
        shapes = [(each["kind"], each["shape"]) for each in manifest["tensors"]]
        kind = json.dumps([names, shapes, bool(order), manifest["whole_batch"], manifest["inputs"]])
        placement, own = self.placement, weights.values()

        def streamed() -> set[str]:
            return {name for name, each in weights.items() if each in placement.streamed}

        if order is None:
            sites = self._sites_of(layers)
            return PlacedPlan(
                self._forward_plan(names, sites, samples, given),
                samples,
                "",
                sites=sites,
                streamed=streamed(),
            )
        earlier, profile = self._profiles.get(kind, (None, {}))
        if is_new := earlier is None or not earlier.suits(inputs):
            profile = self._profile(graphs, inputs, weights, given.get("microbatches") == 1)
        costs = LayerCosts(profile, names, layers, samples, f"{order}-placed")
        costs.dtype = half.compute_dtype(graphs.trace) or torch.float32

        def review() -> None:
            placement.review(costs, self._sites_of(layers), given)
            self._update_device_map()

        def scheduled() -> SitePlan:
            sites, flags = self._sites_of(layers), placement.streamed.of_layers(layers)
            return placement.planner.plan(costs, placement.taken_beside(own), given, sites, flags)

        if placement.wants_review(own):
            review()
        key = (kind, order, json.dumps(given), frozenset(streamed()), *self._sites_of(layers))
        if not is_new and key in self._plans and self._plans[key].suits(inputs):
            return self._plans[key]
        plan = scheduled()
        if placement.planner.shortage(plan.needed_bytes, "") and placement.may_review(own):
            with contextlib.suppress(Error):  # the summary warns instead
                review()  # these inputs are larger, and more weights may have to be streamed
            plan = scheduled()
        placement.reserve(plan)
        fields, rows = (
            plan.fields | {"threads": self._threads},
            self._describe(plan, samples, given),
        )
        key = (*key[:3], frozenset(streamed()), *plan.sites)
        self._plans[key] = PlacedPlan(
            fields, samples, note, rows, sites=plan.sites, streamed=streamed(), link_ratios=plan.link_ratios
        )
        if placement.planner.largest_share(plan) > _SHORT_OF_MEMORY or any(plan.streamed):
            self._plans[key].most_elements = _GROWTH_IN_SHORT_MEMORY * elements(inputs)
        if is_new:
            self._profiles[kind] = self._plans[key], profile
        return self._plans[key]

    def _given_keys(
        self, graphs: CallGraphs, computation: Computation, samples: int
    ) -> tuple[dict[str, object], str]:
        """Returns what the planner may not choose, and a note if the batch cannot be divided."""
        keys, given, reason = self._layout.parallel, dict[str, object](), graphs.manifest["whole_batch"]
        if "microbatch_size" in keys:
            given["microbatches"] = -(-samples // max(1, keys["microbatch_size"]))
        if keys.get("microbatches", "auto") != "auto":
            given["microbatches"] = keys["microbatches"]
        if graphs.mixes_samples and not given and not reason:
            reason = "batch normalization takes its statistics from all of it; set microbatches to divide it"
        if reason:
            given["microbatches"] = 1
        if (recompute := keys.get("recompute", "layer" if computation.checkpoints else "auto")) != "auto":
            given["recompute"] = recompute
        is_news = reason not in ("", ONE_SAMPLE) and len(self._fleet.sites) > 1
        stages = "hosts" if self._fleet.links else "GPUs"
        return (
            given,
            f"the {stages} take turns, because the batch is not divided: {reason}" if is_news else "",
        )

    def _sites_of(self, layers: Sequence[Sequence[Tensor]]) -> list[Site]:
        """Returns where most of each layer's weights are. A layer without any joins the one before."""
        sites = [self._fleet.home]
        for weights in layers:
            sizes = Counter[Site]()
            for each in weights:
                if (site := self.placement.site_of_weight(each)) is not None:
                    sizes[site] += size_of(each)
            sites.append(max(sizes, key=sizes.__getitem__, default=sites[-1]))
        return sites[1:]

    def _profile(
        self, graphs: CallGraphs, inputs: Sequence[Tensor], weights: Mapping[str, Tensor], is_whole: bool
    ) -> dict[str, object]:
        batch = len(inputs[0])
        samples = batch if is_whole else min(batch, max(2, batch // (4 * len(self._fleet.sites))))
        tensors = {name: each.detach().contiguous() for name, each in with_examples(dict(weights)).items()}
        config, example = json.loads(self._layout.runner_config), moved(list(inputs), "cpu")
        home = self._fleet.home.device
        config["train"]["device"] = str(home) if home.type == "cuda" else home.type
        profile = _native.profile_call(
            graphs.native, tensors, example, samples, self._threads, json.dumps(config)
        )
        return dict(json.loads(profile))

    def _forward_plan(
        self, names: list[str], sites: list[Site], samples: int, given: Mapping[str, object]
    ) -> PlanFile:
        """Without a backward pass no activations are kept, so nothing depends on a profile."""
        live = self._fleet.live_sites
        runs = itertools.groupby(zip(sites, names, strict=True), lambda pair: pair[0])
        count = given.get("microbatches", min(samples, 4 * (len(set(sites)) - 1) or 1))
        assert isinstance(count, int)
        return {
            "stages": [
                {"layers": [name for _, name in run], "ranks": [live.index(site)]} for site, run in runs
            ],
            "schedule": "gpipe-placed",
            "microbatches": count,
            "recompute": "none",
            "threads": self._threads,
        }

    def _describe(self, plan: SitePlan, samples: int, given: Mapping[str, object]) -> list[tuple[str, str]]:
        """Returns the rows of the plan's summary. It prints them if the placement is new."""
        placement, rows = self.placement, []
        memory, runs = (
            placement.planner.memory_bytes,
            itertools.groupby(placement.layer_names, lambda pair: pair[0]),
        )
        spans = [(site, _span_of([name for _, name in run])) for site, run in runs]
        for site, needed in plan.needed_bytes.items():
            layers = " and ".join(text for own, text in spans if own is site) or "no layers"
            text = f"{site.name}: {layers}; {byte_count(needed)} of {byte_count(memory[site])}"
            if plan.sent_bytes[site]:  # a plan does not count what Python code between blocks sends
                text += f"; sends {byte_count(plan.sent_bytes[site])} per step"
            rows.append(("host" if self._fleet.links else "device", text))
        rows += [("note", note) for note in (*self._memory_notes(plan, given), *self._notes(plan, samples))]
        self._spare_bytes = self._bytes_for_copies(plan)
        if (state := [spans, placement.keeps_trained, plan.streamed.count(True)]) != self._described:
            self._described = state
            self._report.say_table(rows)
        if not self._warned and (error := placement.planner.shortage(plan.needed_bytes, "training")):
            self._warned = True
            warn(f"millrace: {error.message}")
        return rows

    def _memory_notes(self, plan: SitePlan, given: Mapping[str, object]) -> Iterator[str]:
        """Says what the planner has chosen to save memory."""
        if any(plan.streamed):
            source = "host memory" if self._fleet.gpus else "their files"
            yield (
                f"{byte_count(self.placement.streamed.bytes)} of frozen weights, in {sum(plan.streamed)} of "
                f"{len(plan.streamed)} layers, do not fit and are streamed from {source}, twice per call; "
                "a larger batch hides more of that time, and gradient accumulation does not"
            )
        if plan.fields["recompute"] not in ("none", given.get("recompute")):
            yield "activations are recomputed in the backward pass, to save memory"
        if any(plan.streamed) and not self._fleet.gpus:
            total = plan.needed_bytes[self._fleet.home] + resident_bytes()[0]
            yield f"with Python and its libraries, this process needs about {byte_count(total)}"

    def _notes(self, plan: SitePlan, samples: int) -> list[str]:
        notes, stages = [], len(set(plan.sites))
        if any(plan.streamed) and stages > 1:
            notes.append("a streamed layer runs all microbatches at once, so the stages mostly take turns")
        elif samples / (samples + stages - 1) < _FULL_PIPELINE:
            notes.append(
                f"a batch of {counted(samples, 'sample')} is too small to fill the pipeline, so the "
                f"stages mostly wait for each other; use at least {4 * (stages - 1)} per call"
            )
        if self.placement.keeps_trained and self._fleet.links:
            notes.append("the trained weights stay with the script, so training goes on if a worker is lost")
        elif self.placement.is_copying_slow:
            notes.append(
                "the trained weights live on the workers, because sending them would slow each step; "
                'train={"trained_weights": "script"} keeps them here, so that training survives a lost worker'
            )
        return notes

    def _bytes_for_copies(self, plan: SitePlan) -> int:
        """Returns the bytes of all trained weights if each site has room to copy its own, and else 0."""
        trained = self.placement.trained_bytes()
        memory = self.placement.planner.memory_bytes
        has_room = all(needed + trained[site] <= memory[site] for site, needed in plan.needed_bytes.items())
        return trained.total() if has_room else 0

    def load(self, graphs: CallGraphs, tensors: dict[str, Tensor], plan: CallPlan, /) -> PlacedProgram:
        assert isinstance(plan, PlacedPlan)
        for layer, site in zip(graphs.manifest["layers"], plan.sites, strict=True):
            nodes = (node for graph in graphs_of(layer) for node in graph["nodes"])
            if site.link is not None and any(node["op"] == row_kernels.OPERATOR for node in nodes):
                raise Error(
                    f"'{layer['name']}' calls a Triton kernel, which {site.name} cannot", code="unsupported"
                )
        self.placement.upload(self._show_progress)
        return PlacedProgram(
            self._fleet,
            graphs,
            plan.fields,
            plan.sites,
            plan.streamed,
            self._layout.runner_config,
            plan.link_ratios,
            self.warn_of_codec,
        )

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

    def close(self) -> None:
        """The workers end once no handle needs them."""
        super().close()
        self.placement.close()


def _span_of(layers: list[str]) -> str:
    """A layer that starts outside any submodule, as a loss does, is called "model" and is left out."""
    return span([name for name in layers if name != "model"] or ["operators between submodules"])
