"""Moves a model's weights to their devices, and back to where they came from."""

import weakref
from collections.abc import Iterator

import torch
from torch import Tensor
from torch.nn import Module

from .. import _torch
from .._convert.module.targets import PlacedTarget, Target, placed_targets
from .._errors import warn
from .._quantized import QuantizedTensor, codes_of
from .._script.devices import device_of
from . import moves
from .cluster import ClusterDevice
from .device_choice import copied_weights
from .handle import Handle, location_of
from .moves import Move
from .placed_weights import PlacedWeights
from .storage import storages_of
from .structure import weights_of

_HOST = torch.device("cpu")


def _follow_codes(model: Module) -> None:
    for each in model.parameters():
        if isinstance(each, QuantizedTensor):
            each.follow_codes()


class Mover:
    def __init__(self, model: Module, weights: PlacedWeights) -> None:
        self._weights, self._cluster = weights, weights.cluster
        self._origins = weakref.WeakKeyDictionary({each: device_of(each) for each in model.modules()})
        self._pinned = set[int]()  # storages that cannot leave the script
        self._slicings = weights.slicings  # at the last ``apply``
        self._announced: list[int] = []  # its keys of placed_targets

    def apply(self, model: Module) -> None:
        """Moves the weights that are on other devices. Nothing is sent to a worker before it is needed."""
        cluster, weights = self._cluster, self._weights
        self._join_changed_slices()
        wanted, on_host = [], []
        for tensor, device in weights:
            if device.link or not cluster.gpus or tensor not in weights.streamed:
                wanted.append(Move(tensor, weights.device_holding(tensor)))
            elif isinstance(tensor, Handle) or not tensor.is_cpu:  # it is streamed to a GPU
                on_host.append((tensor, _HOST))
        if cluster.gpus:
            self._move_small_buffers(model)
        if on_host:
            moves.move_to_devices(on_host)
            _follow_codes(model)
        if changes := [each for each in wanted if not self._is_at(*each)]:
            self._pin(moves.move(cluster, changes))
            _follow_codes(model)
        if on_host or changes:
            cluster.epoch += 1
        self.announce_targets(model)
        self._mark_storages()

    def _join_changed_slices(self) -> None:
        """Joins all sliced tensors if any owner has changed. The next call and step divide them again."""
        if self._slicings != self._weights.slicings:
            for each in storages_of(self._cluster):
                each.join()
            self._slicings = self._weights.slicings
            self._cluster.epoch += 1

    def _pin(self, unmoved: list[Tensor]) -> None:
        if unmoved and not self._pinned:
            warn(
                "millrace: some weights stay in the script's memory and are copied in every call, "
                "because a larger tensor, an array or another process shares that memory"
            )
        self._pinned.update(map(_torch.storage_id, unmoved))

    def _mark_storages(self) -> None:
        """Tells the operators on handles which storages are weights, and where their layers are."""
        for tensor, device in self._weights:
            if isinstance(tensor, Handle):
                held = tensor.held
                held.is_weight, held.is_streamed, held.leader = True, tensor in self._weights.streamed, None
                held.is_frozen = held.is_streamed or not self._weights.is_trained(tensor)
            elif device.link is not None:
                copied_weights[tensor.untyped_storage()] = device
            elif copied_weights:
                copied_weights.pop(tensor.untyped_storage(), None)

    def announce_targets(self, model: Module | None) -> None:
        """Tells the converter on which device each weight's layer computes. None withdraws that."""
        while self._announced:
            placed_targets.pop(self._announced.pop(), None)
        script_device = self._cluster.script_device.torch_device
        if model is None or all(device.torch_device.type == "cpu" for device in self._cluster.devices):
            return
        for each in (*model.parameters(), *model.buffers()):
            if (device := self._weights.device_of_weight(each)) is None:
                continue
            real = in_script = Target(device.torch_device)
            if device.link is not None:  # the index of another process's GPU means nothing here
                torch_device = (
                    script_device
                    if script_device.type == device.torch_device.type
                    else torch.device(device.torch_device.type, 0)
                )
                capability = (
                    device.capability if device.capability != self._cluster.script_device.capability else ()
                )
                real, in_script = (
                    Target(_HOST if device.torch_device.type == "cpu" else torch_device, capability),
                    Target(script_device),
                )
            for tensor in {id(own): own for own in (each, codes_of(each))}.values():
                placed_targets[id(tensor)] = PlacedTarget(tensor, real, in_script)
                self._announced.append(id(tensor))

    def _move_small_buffers(self, model: Module) -> None:
        """Puts the buffers that have no device beside their module's weights, or else on a GPU."""
        for module in model.modules():
            for each in _torch.buffers(module).values():
                if each is not None and id(each) not in self._weights.by_id and moves.can_move(each):
                    device = self._weights.device_of_module(module) or location_of(each, self._cluster)
                    torch_device = (
                        self._cluster.script_device.torch_device if device.link else device.torch_device
                    )
                    if each.device != torch_device and not isinstance(each, Handle):
                        moves.move_to_devices([(each, torch_device)])

    def _is_at(self, tensor: Tensor, device: ClusterDevice) -> bool:
        if isinstance(tensor, Handle):
            return tensor.held.device is device and device.link is not None
        is_in_place = device.link is None and tensor.device == device.torch_device
        return is_in_place or _torch.storage_id(tensor) in self._pinned

    def _with_origins(self, module: Module, outer: torch.device) -> Iterator[tuple[Tensor, torch.device]]:
        """Yields each tensor with the device that its module had at first, or else with its parent's."""
        device = self._origins.get(module, outer)
        for each in filter(
            moves.can_move, map(codes_of, (*module.parameters(False), *module.buffers(False)))
        ):
            yield each, device
        for child in module.children():
            yield from self._with_origins(child, device)

    def bring_back(self, model: Module | None, others: list[PlacedWeights]) -> None:
        """Brings back the weights that the ``others`` do not use. The last model brings back all handles."""
        cluster, shared = self._cluster, {key for other in others for key in other.by_id}
        if model is not None:
            if cluster.gpus:
                pairs = self._with_origins(model, cluster.script_device.torch_device)
                moves.move_to_devices([pair for pair in pairs if id(pair[0]) not in shared])
            handles = (each for each in weights_of(model) if isinstance(each, Handle))
            moves.move(
                cluster, [Move(each, cluster.script_device) for each in handles if id(each) not in shared]
            )
            _follow_codes(model)
        for storage in () if others else storages_of(cluster):
            if not storage.is_lost:
                storage.move(cluster.script_device)
