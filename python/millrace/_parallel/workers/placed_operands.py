"""Decides how each tensor of a placed program reaches the processes that read it, and keeps them current."""

from collections import defaultdict
from collections.abc import Mapping
from typing import NamedTuple

import torch
from torch import Tensor

from ..._convert.calls.graphs import CallGraphs
from ..._convert.ir.model_format import tensors_read
from ..._remote.cluster import ClusterDevice
from ..._remote.copies import Stamp, stamps_of
from ..._remote.handle import Handle, Ref, View, location_of
from ..._remote.link import WorkerLink
from ..._remote.operands import StoredView, current_values, operands_at
from ..._remote.placement import Placement
from ..._remote.slices import Slicing, from_slices, slices_of
from ..._remote.storage import Progress
from ..._remote.tensor import RemoteTensor
from .placed_plans import PlacedPlan
from .placed_profiles import tensors_of_layers

Process = WorkerLink | None  # None is the script's


class Shared(NamedTuple):
    """A trained weight that its owner sends to the other ``readers``.

    With a ``slicing``, each of its devices owns a slice, and reads a whole copy like any other.
    """

    key: int  # see WeightCopies
    owner: Process
    readers: frozenset[Process]
    first_layer: int
    has_gradient: bool
    slicing: Slicing

    def is_copied_to(self, process: Process) -> bool:
        return bool(self.slicing) or process is not self.owner


class Binding(NamedTuple):
    """The tensors of one call. ``refs`` are those that differ from the previous call's, by worker."""

    own: dict[str, Tensor]
    refs: dict[WorkerLink, dict[str, Ref]]
    stamps: list[Stamp]
    has_changed: bool
    sends_weights: bool


class ProgramOperands:
    """``reads`` has each process's tensors, and the devices of those.

    ``version`` numbers the copies of the trained ones. A call's work in Python grows with the tensors that
    have changed, and not with the number of workers.
    """

    def __init__(
        self,
        graphs: CallGraphs,
        plan: PlacedPlan,
        weights: Mapping[str, Tensor],
        placement: Placement,
        version: int,
    ) -> None:
        cluster = placement.cluster
        self._cluster, self._plan, self._copies = cluster, plan, placement.copies
        self.version = placement.copies.trained[version]
        self.reads: dict[Process, dict[str, ClusterDevice]] = defaultdict(dict, {None: {}})
        self.first_devices: dict[Process, ClusterDevice] = {None: cluster.script_device}
        first_layers: dict[str, int] = {}
        for index, names in enumerate(tensors_of_layers(graphs.manifest)):
            first_layers = dict.fromkeys(names, index) | first_layers
            for device in plan.groups[index]:
                self.first_devices.setdefault(device.link, device)
                self.reads[device.link] = dict.fromkeys(names, device) | self.reads[device.link]
        of_statistics = tensors_read(graphs.manifest["statistics"])
        self._keys = {
            name: id(each)
            for name, each in weights.items()
            if id(each) in placement.weights.by_id and name not in graphs.trace.updates
        }
        self.trained = {name for name in self._keys if placement.weights.is_trained(weights[name])}
        candidates = {name: first_layers[name] for name in sorted(first_layers) if name not in of_statistics}
        self.shared = self._find_shared(graphs, candidates, weights, placement.weights.slicings)
        self.sliced = {name: each for name, each in self.shared.items() if each.slicing}
        for process, device in self.first_devices.items():
            self.reads[process] = dict.fromkeys(of_statistics, device) | self.reads[process]
        self._names = sorted({name for names in self.reads.values() for name in names})
        self._shared_at = [
            (index, self.shared[name]) for index, name in enumerate(self._names) if name in self.shared
        ]
        self._stamps: list[Stamp] | None = None  # of the last call that all workers have been told of
        self._dropped_count = 0  # see WeightCopies; a repeated call replaces copies by older ones
        self._held: dict[tuple[ClusterDevice, str], StoredView] = {}  # copies that only this program knows
        self._received: dict[str, Tensor] = {}  # the script's copies of shared weights

    def _find_shared(
        self,
        graphs: CallGraphs,
        first_layers: dict[str, int],
        tensors: Mapping[str, Tensor],
        slicings: Mapping[int, Slicing],
    ) -> dict[str, Shared]:
        """Also adds each weight to what its owner reads."""
        parameters = {name for layer in graphs.manifest["layers"] for name in layer["parameters"]}
        shared = {}
        for name, first_layer in first_layers.items():
            if name in self.trained:
                location = location_of(tensors[name], self._cluster)
                readers = frozenset(process for process, names in self.reads.items() if name in names)
                key, slicing = self._keys[name], slicings.get(self._keys[name], ())
                if slicing or readers != {location.link}:
                    shared[name] = Shared(
                        key, location.link, readers, first_layer, name in parameters, slicing
                    )
                    for owner in [each.device for each in slicing] or [location]:
                        self.first_devices.setdefault(owner.link, owner)
                        self.reads[owner.link].setdefault(name, owner)
        return shared

    def shared_rows(self) -> list[object]:
        """Returns the shared weights for the command "load"."""

        def rank(process: Process) -> int:
            device = self.first_devices[process]
            return device.rank - device.index

        rows: list[object] = []
        for name, each in self.shared.items():
            use = sorted(map(rank, each.readers)), each.first_layer, int(each.has_gradient)
            slices = [[name, rank(device.link), *use, own.start, len(own)] for device, own in each.slicing]
            rows += slices or [[name, rank(each.owner), *use]]
        return rows

    def _stamps_of(self, tensors: Mapping[str, Tensor]) -> list[Stamp]:
        counts = [self._copies.update_count if name in self.trained else 0 for name in self._names]
        stamps = stamps_of([tensors[name] for name in self._names], counts)
        for name in self.sliced:
            if isinstance(weight := tensors[name], Handle) and weight.held.slices:
                stamp = weight.held.serial, weight.held.writes, 0, weight.held_view.offset
                stamps[self._names.index(name)] = stamp
        return stamps

    def copy_own_slices(self, tensors: Mapping[str, Tensor]) -> None:
        """Writes each owner's slices into its copies, from which the exchange sends them."""
        for name, shared in self.sliced.items():
            weight = tensors[name]
            with torch.inference_mode(False), torch.no_grad():
                for (device, own), values in zip(
                    shared.slicing, slices_of(weight, shared.slicing), strict=True
                ):
                    if device.link is None:
                        self._received[name].view(-1)[own.start : own.stop].copy_(values)
                    else:
                        held, _ = self.version.on_worker(shared.key, device, weight)
                        view = View(weight.dtype, (len(own),), (1,), own.start)
                        RemoteTensor.create(held, view).copy_(values)

    def join_slices(self, gradients: Mapping[Process, dict[str, Tensor]], like: Mapping[str, Tensor]) -> None:
        """Replaces the owners' sums of slices by one gradient for each weight, among the script's."""
        for name, shared in self.sliced.items():
            sums = [gradients[device.link].pop(name, None) for device, _ in shared.slicing]
            if any(each is not None for each in sums):
                weight, worker = like[name], next(device for device, _ in shared.slicing if device.link)
                vectors = [
                    torch.zeros(len(own), dtype=weight.dtype) if each is None else each
                    for each, (_, own) in zip(sums, shared.slicing, strict=True)
                ]
                held = from_slices(self._cluster, worker, vectors)
                gradients[None][name] = RemoteTensor.create(held, View.of(weight)._replace(offset=0))

    def allow_passes_behind(self, binding: Binding, tensors: Mapping[str, Tensor]) -> bool:
        """Returns whether a call's passes may run while the script goes on: a write would wait for them.

        If the call's tensors are not the latest, the program's next call waits for its passes.
        """
        if binding.stamps != self._stamps:
            self._stamps = None
        return None not in binding.stamps and binding.stamps == self._stamps_of(tensors)

    def bind(self, tensors: Mapping[str, Tensor], progress: Progress | None = None) -> Binding:
        """Sends what has changed. Call ``confirm`` once the workers' commands have the result."""
        is_watched = len(self.reads) > 1 or self._plan.sums_calls
        stamps = self._stamps_of(tensors) if is_watched else []
        earlier = self._stamps if self._dropped_count == self._copies.dropped_count else None
        self._stamps = None
        if earlier is None:
            changed = dict(zip(self._names, stamps, strict=False))
        else:
            triples = zip(self._names, earlier, stamps, strict=False)
            changed = {name: new for name, old, new in triples if new is None or new != old}
            for name, old in zip(self._names, earlier, strict=False):
                if name in changed and self._is_at_same_place(name, old, changed[name]):
                    del changed[name]
        refs = self._send(tensors, changed, is_first=earlier is None, progress=progress)
        own, self._dropped_count = self._own_tensors(tensors), self._copies.dropped_count
        delivered = self.version.delivered
        sends_weights = any(
            stamps[index] is None or delivered.get(each.key) != (stamps[index], each.readers)
            for index, each in self._shared_at
        )
        return Binding(own, refs, stamps, sends_weights or stamps != earlier or None in stamps, sends_weights)

    def _is_at_same_place(self, name: str, old: Stamp, new: Stamp) -> bool:
        """Whether no worker needs to hear of a tensor's new values, because it holds or receives them."""
        if isinstance(old, tuple) and isinstance(new, tuple):
            return old[2:] == new[2:] and name in self.trained
        return name in self.shared and self.shared[name].owner is None

    def _send(
        self,
        tensors: Mapping[str, Tensor],
        changed: dict[str, Stamp],
        is_first: bool,
        progress: Progress | None,
    ) -> dict[WorkerLink, dict[str, Ref]]:
        refs: dict[WorkerLink, dict[str, Ref]] = {link: {} for link in self.reads if link is not None}
        frozen, others = [], defaultdict[ClusterDevice, list[str]](list)
        for link, of_link in refs.items():
            devices = self.reads[link]
            for name in changed.keys() & devices.keys():
                device, tensor = devices[name], tensors[name]
                if name in self.shared and self.shared[name].is_copied_to(link):
                    if is_first:
                        of_link[name] = self.version.on_worker(self._keys[name], device, tensor).ref
                elif isinstance(tensor, Handle) and (location := tensor.held.location()).link is link:
                    others[location].append(name)
                    self._copies.drop_frozen(self._keys.get(name, 0), device)
                elif name in self._keys and name not in self.trained:
                    frozen.append((link, name, (self._keys[name], device, tensor, changed[name])))
                else:
                    others[device].append(name)
        copies = self._copies.of_frozen([wanted for *_, wanted in frozen], progress)
        for (link, name, _), copy in zip(frozen, copies, strict=True):
            refs[link][name] = copy.ref
        for device, names in others.items():
            assert device.link is not None
            for name, operand in zip(
                names, operands_at(self._cluster, device, [tensors[name] for name in names]), strict=True
            ):
                refs[device.link][name] = operand.ref
                if operand.held is not getattr(tensors[name], "held", None):
                    self._held[device, name] = operand
        return refs

    def _own_tensors(self, tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """Returns the tensors where the script's ranks read them."""
        devices, cluster = self.reads[None], self._cluster
        if not self._received:
            self._received = {
                name: self.version.in_script(each.key, devices[name], tensors[name])
                for name, each in self.shared.items()
                if each.is_copied_to(None) and name in devices
            }
        names = [name for name in devices if name not in self._received]
        own = dict(zip(names, current_values([tensors[name] for name in names]), strict=True))
        for name, tensor in own.items() if cluster.gpus else ():
            if name in self._plan.streamed:
                own[name] = tensor.cpu()
            elif tensor.device not in cluster.gpus:
                own[name] = tensor.to(devices[name].torch_device)
        return own | self._received

    def confirm(self, binding: Binding) -> None:
        self._stamps = binding.stamps
        for _, each in self._shared_at if binding.sends_weights else ():
            self.version.delivered.pop(each.key, None)

    def note_delivery(self, binding: Binding) -> None:
        """Call it when a phase has sent the shared weights."""
        self.version.delivered |= {
            each.key: (binding.stamps[index], each.readers) for index, each in self._shared_at
        }
