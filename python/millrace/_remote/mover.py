"""Moves a model's weights to their sites, and back to where they came from."""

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
from .fleet import Site
from .handle import Handle, site_of
from .moves import Move
from .placed_weights import PlacedWeights
from .sites import copied_weights
from .storage import storages_of
from .structure import weights_of

_HOST = torch.device("cpu")


def _follow_codes(model: Module) -> None:
    for each in model.parameters():
        if isinstance(each, QuantizedTensor):
            each.follow_codes()


class Mover:
    def __init__(self, model: Module, weights: PlacedWeights) -> None:
        self._weights, self._fleet = weights, weights.fleet
        self._origins = weakref.WeakKeyDictionary({each: device_of(each) for each in model.modules()})
        self._pinned = set[int]()  # storages that cannot leave the script
        self._slicings = weights.slicings  # at the last ``apply``
        self._announced: list[int] = []  # its keys of placed_targets

    def apply(self, model: Module) -> None:
        """Moves the weights that are not at their sites. Nothing is sent to a worker before it is needed."""
        fleet, weights = self._fleet, self._weights
        self._join_changed_slices()
        wanted, on_host = [], []
        for tensor, site in weights:
            if site.link or not fleet.gpus or tensor not in weights.streamed:
                wanted.append(Move(tensor, weights.holder_of(tensor)))
            elif isinstance(tensor, Handle) or not tensor.is_cpu:  # it is streamed to a GPU
                on_host.append((tensor, _HOST))
        if fleet.gpus:
            self._move_small_buffers(model)
        if on_host:
            moves.move_to_devices(on_host)
            _follow_codes(model)
        if changes := [each for each in wanted if not self._is_at(*each)]:
            self._pin(moves.move(fleet, changes))
            _follow_codes(model)
        if on_host or changes:
            fleet.epoch += 1
        self.announce_targets(model)
        self._mark_storages()

    def _join_changed_slices(self) -> None:
        """Joins all sliced tensors if any owner has changed. The next call and step divide them again."""
        if self._slicings != self._weights.slicings:
            for each in storages_of(self._fleet):
                each.join()
            self._slicings = self._weights.slicings
            self._fleet.epoch += 1

    def _pin(self, unmoved: list[Tensor]) -> None:
        if unmoved and not self._pinned:
            warn(
                "millrace: some weights stay in the script's memory and are copied in every call, "
                "because a larger tensor, an array or another process shares that memory"
            )
        self._pinned.update(map(_torch.storage_id, unmoved))

    def _mark_storages(self) -> None:
        """Tells the operators on handles which storages are weights, and where their layers are."""
        for tensor, site in self._weights:
            if isinstance(tensor, Handle):
                held = tensor.held
                held.is_weight, held.is_streamed, held.leader = True, tensor in self._weights.streamed, None
                held.is_frozen = held.is_streamed or not self._weights.is_trained(tensor)
            elif site.link is not None:
                copied_weights[tensor.untyped_storage()] = site
            elif copied_weights:
                copied_weights.pop(tensor.untyped_storage(), None)

    def announce_targets(self, model: Module | None) -> None:
        """Tells the converter on which device each weight's layer computes. None withdraws that."""
        while self._announced:
            placed_targets.pop(self._announced.pop(), None)
        home = self._fleet.home.device
        if model is None or all(site.device.type == "cpu" for site in self._fleet.sites):
            return
        for each in (*model.parameters(), *model.buffers()):
            if (site := self._weights.site_of_weight(each)) is None:
                continue
            real = in_script = Target(site.device)
            if site.link is not None:  # the index of another process's GPU means nothing here
                device = home if home.type == site.device.type else torch.device(site.device.type, 0)
                capability = site.capability if site.capability != self._fleet.home.capability else ()
                real, in_script = (
                    Target(_HOST if site.device.type == "cpu" else device, capability),
                    Target(home),
                )
            for tensor in {id(own): own for own in (each, codes_of(each))}.values():
                placed_targets[id(tensor)] = PlacedTarget(tensor, real, in_script)
                self._announced.append(id(tensor))

    def _move_small_buffers(self, model: Module) -> None:
        """Puts the buffers that have no site beside their module's weights, or else on a GPU."""
        for module in model.modules():
            for each in _torch.buffers(module).values():
                if each is not None and id(each) not in self._weights.by_id and moves.can_move(each):
                    site = self._weights.site_of_module(module) or site_of(each, self._fleet)
                    device = self._fleet.home.device if site.link else site.device
                    if each.device != device and not isinstance(each, Handle):
                        moves.move_to_devices([(each, device)])

    def _is_at(self, tensor: Tensor, site: Site) -> bool:
        if isinstance(tensor, Handle):
            return tensor.held.site is site and site.link is not None
        is_in_place = site.link is None and tensor.device == site.device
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
        fleet, shared = self._fleet, {key for other in others for key in other.by_id}
        if model is not None:
            if fleet.gpus:
                pairs = self._with_origins(model, fleet.home.device)
                moves.move_to_devices([pair for pair in pairs if id(pair[0]) not in shared])
            handles = (each for each in weights_of(model) if isinstance(each, Handle))
            moves.move(fleet, [Move(each, fleet.home) for each in handles if id(each) not in shared])
            _follow_codes(model)
        for storage in () if others else storages_of(fleet):
            if not storage.is_lost:
                storage.move(fleet.home)
