"""Records the device of each weight of a model, and which of them are trained or streamed."""

from collections import Counter
from collections.abc import Iterator, Mapping

import torch
from torch import Tensor
from torch.nn import Module

from .. import _torch
from .._quantized import codes_of
from .cluster import Cluster, ClusterDevice, Group
from .device_choice import size_of
from .moves import Move
from .planning import DevicePlan
from .slices import Slicing, slicing_of
from .streaming import StreamedWeights
from .structure import LayerCosts, own_weights


def _device_among_replicas(group: Group, owner: ClusterDevice, is_trained: bool) -> ClusterDevice:
    """Returns the replica that holds a weight. A frozen one stays an ordinary tensor if it can."""
    own = [device for device in group if device.link is None]
    if owner in group and (is_trained or not own or owner in own):
        return owner
    return (own or group)[0]


class PlacedWeights:
    """Iterates over the weights with their devices. It moves none of them.

    A weight's device holds it, and ``replicas`` has all devices that read it, if those are several.
    ``slicings`` has the owners of those weights that have several.
    ``layer_names`` are those of the last plan, each with its devices.
    """

    def __init__(self, cluster: Cluster) -> None:
        self.cluster, self.streamed = cluster, StreamedWeights(cluster)
        self.by_id: dict[int, Move] = {}
        self.replicas: dict[int, Group] = {}
        self.slicings: dict[int, Slicing] = {}
        self.layer_names: list[tuple[Group, str]] = []
        self.keeps_trained = False  # whether the script holds the trained weights of the workers' layers
        self._known_trained = set[int]()  # weights that count as trained, even while they are frozen
        self._versions: dict[int, int] = {}  # of the weights that the last call with gradients could train

    def __iter__(self) -> Iterator[Move]:
        return iter(self.by_id.values())

    def tensors(self) -> list[Tensor]:
        return [each.tensor for each in self]

    def device_of_weight(self, tensor: Tensor) -> ClusterDevice | None:
        """Returns the device of the layers that read it, or None if it is not one of the model's weights."""
        known = self.by_id.get(id(codes_of(tensor)))
        return None if known is None else known.device

    def group_of_weight(self, tensor: Tensor) -> Group:
        """Returns the devices of its layers' stage. Empty if it is not one of the model's weights."""
        key = id(codes_of(tensor))
        return self.replicas.get(key) or ((self.by_id[key].device,) if key in self.by_id else ())

    def device_holding(self, tensor: Tensor) -> ClusterDevice:
        """Returns the device whose memory one of the model's weights belongs in."""
        device = self.by_id[id(tensor)].device
        return (
            self.cluster.script_device
            if device.link and self.keeps_trained and self.is_trained(tensor)
            else device
        )

    def device_of_module(self, module: Module) -> ClusterDevice | None:
        return next(filter(None, map(self.device_of_weight, module.parameters())), None)

    def assign(self, costs: LayerCosts, plan: DevicePlan, awaits_adapters: bool = False) -> None:
        """Records a plan's devices. A tied weight goes to its first layer, or to the script if it has one."""
        chosen: dict[int, Move] = {}
        for weights, group, owner in zip(costs.weights, plan.groups, plan.owners, strict=True):
            for each in weights:
                device = _device_among_replicas(group, owner, self.is_trained(each))
                if id(each) not in chosen or (device is self.cluster.script_device and len(group) == 1):
                    chosen[id(each)] = Move(each, device)
                    self.replicas[id(each)] = group
        self.slicings = {}
        for weights in costs.weights if plan.slice_shares else ():
            weight = max((each for each in weights if each.requires_grad), key=size_of, default=None)
            if (
                weight is not None
                and weight.is_contiguous()
                and size_of(weight) >= plan.fields["sliced_bytes"]
            ):
                shares = [(device, plan.slice_shares[device]) for device in self.replicas[id(weight)]]
                if slicing := slicing_of(weight.numel(), shares):
                    self.slicings[id(weight)] = slicing
                    chosen[id(weight)] = Move(
                        weight, next(each.device for each in slicing if each.device.link)
                    )
        self.by_id |= chosen
        self.replicas = {key: group for key, group in self.replicas.items() if len(group) > 1}
        self.layer_names = list(zip(plan.groups, costs.names, strict=True))
        self.streamed.choose(costs.weights, plan.streamed, self.streamable(chosen, awaits_adapters))

    def streamable(self, weights: Mapping[int, Move], awaits_adapters: bool) -> set[int]:
        """Returns the weights that may be streamed: the frozen ones.

        While it ``awaits_adapters``, a mostly unfrozen model counts as frozen, since LoRA may yet freeze it.
        """
        sizes = {key: size_of(tensor) for key, (tensor, _) in weights.items()}
        frozen = {key for key, (tensor, _) in weights.items() if not self.is_trained(tensor)}
        is_mostly_unfrozen = 2 * sum(sizes[key] for key in frozen) < sum(sizes.values())
        return set(weights) if awaits_adapters and is_mostly_unfrozen else frozen

    def follow(self, model: Module) -> None:
        """Adds the model's new weights, and forgets those that have left it."""
        devices: dict[int, Move] = {}
        replicas: dict[int, Group] = {}
        self._inherit(model, (self.cluster.script_device, None), devices, replicas)
        self.cluster.epoch += replicas.keys() != self.replicas.keys()  # programs know copies by these ids
        self.by_id, self.replicas = devices, replicas
        self.slicings = {key: each for key, each in self.slicings.items() if key in replicas}
        self.streamed.keep(self.tensors())
        self._note_training()

    def _inherit(
        self,
        module: Module,
        outer: tuple[ClusterDevice, Group | None],
        devices: dict[int, Move],
        replicas: dict[int, Group],
    ) -> None:
        """Collects the weights' devices. A new weight, such as an adapter, joins the nearest known one."""
        own = own_weights(module)
        children = list(module.children())
        near = [*own, *(each for child in children for each in own_weights(child))] if children else own
        known = next((key for key in map(id, near) if key in self.by_id), None)
        device, group = outer if known is None else (self.by_id[known].device, self.replicas.get(known))
        for each in own:
            key = id(each)
            devices.setdefault(key, self.by_id.get(key) or Move(each, device))
            if found := self.replicas.get(key) if key in self.by_id else group:
                replicas.setdefault(key, found)
        for child in children:
            self._inherit(child, (device, group), devices, replicas)

    def is_trained(self, weight: Tensor) -> bool:
        return weight.requires_grad or id(weight) in self._known_trained

    def trained(self) -> set[int]:
        return {id(tensor) for tensor, _ in self if self.is_trained(tensor)}

    def note_versions(self) -> None:
        """Call it before a call, so that the next ``follow`` sees which weights have been updated."""
        if torch.is_grad_enabled():
            self._versions = {
                key: _torch.version(tensor)
                for key, (tensor, _) in self.by_id.items()
                if key not in self._known_trained and tensor.requires_grad
            }

    def _updated(self) -> set[int]:
        """Returns the weights that have been updated for the first time."""
        versions = ((key, old) for key, old in self._versions.items() if key in self.by_id)
        return {key for key, old in versions if _torch.version(self.by_id[key].tensor) != old}

    def has_new_training(self) -> bool:
        return not self._updated() <= self._known_trained

    def _note_training(self) -> None:
        """Remembers adapters, and weights that have been updated.

        Scripts freeze those for single calls, as for DPO's reference or a GAN's other half, which must not
        move them. A model that is frozen before it was trained, as for LoRA, does count as frozen.
        """
        self._known_trained = (self._known_trained | self._updated()) & self.by_id.keys()
        if self.are_few_trained():
            self._known_trained = self.trained()

    def are_few_trained(self) -> bool:
        """Whether the workers' layers have frozen weights, and no more trained ones than those."""
        remote = [tensor for tensor, device in self if device.link or id(tensor) in self.replicas]
        trained = sum(size_of(each) for each in remote if self.is_trained(each))
        frozen = sum(map(size_of, remote)) - trained
        return frozen > 0 and trained <= frozen

    def trained_bytes(self) -> Counter[ClusterDevice]:
        """Returns the bytes of the trained weights by the device that holds them."""
        found = Counter[ClusterDevice]()
        for tensor, device in self:
            if tensor.requires_grad:
                found[self.cluster.script_device if self.keeps_trained else device] += size_of(tensor)
        return found
