"""Moves tensors between devices. Each keeps its Python object, and its aliases stay aliases."""

import gc
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from .. import _torch
from .._quantized import codes_of
from .._tensors.exports import all_tensors, has_aliases, plain_tensors
from .._tensors.indirect import assign_data, swap_contents, with_role_of
from .._tensors.mapped import in_file, shared_storages
from .cluster import Cluster, ClusterDevice
from .handle import DTYPE_NAMES, Handle, View, bytes_of, location_of
from .handover import hand_over
from .operators import accumulators
from .storage import RemoteStorage, fetch, upload
from .tensor import RemoteTensor, fetched


class Move(NamedTuple):
    tensor: Tensor
    device: ClusterDevice


def can_move(tensor: Tensor) -> bool:
    if isinstance(tensor, Handle):
        return True
    is_plain = type(tensor) in (Tensor, torch.nn.Parameter) and tensor.layout == torch.strided
    has_memory = is_plain and not (tensor.is_meta or tensor.is_nested or tensor.is_inference())
    is_direct = has_memory and not (tensor.is_conj() or tensor.is_neg()) and tensor.dtype in DTYPE_NAMES
    return is_direct and tensor.is_leaf and tensor.numel() > 0


def move(cluster: Cluster, moves: Sequence[Move]) -> list[Tensor]:
    """Returns the tensors that cannot leave the script, because something else shares their memory.

    Nothing is sent yet. A handle that comes to the script becomes an ordinary tensor.
    """
    with torch.inference_mode(False), torch.no_grad():
        leaving, local = list[Move](), list[Move]()
        held = [
            (each.held, device)
            for each, device in moves
            if isinstance(each, Handle) and each.held.cluster is cluster
        ]
        hand_over(cluster, {each: device for own, device in held for each in (own, *own.followers())})
        for tensor, device in moves:
            if isinstance(tensor, Handle):
                own = tensor.held.cluster
                _move_handle(tensor, device if own is cluster else own.script_device)
            if not isinstance(tensor, Handle):
                (local if device.link is None else leaving).append(Move(tensor, device))
        move_to_devices(
            [
                (tensor, device.torch_device)
                for tensor, device in local
                if tensor.device != device.torch_device
            ]
        )
        tensors = [tensor for tensor, _ in leaving]
        exported, aliases = shared_storages(tensors), aliases_by_storage(tensors)
        return [
            tensor
            for tensor, device in leaving
            if _torch.storage_id(tensor) in exported or not _leave(cluster, tensor, device, aliases)
        ]


def move_to_devices(pairs: Sequence[tuple[Tensor, torch.device]]) -> None:
    """Makes each tensor an ordinary one on its device, with its gradient and its optimizers' state."""
    has_parameters = any(isinstance(tensor, torch.nn.Parameter) for tensor, _ in pairs)
    objects = gc.get_objects() if has_parameters else []
    optimizers = [each for each in objects if issubclass(type(each), torch.optim.Optimizer)]
    with torch.inference_mode(False), torch.no_grad():
        for tensor, device in pairs:
            states = [getattr(each, "state", {}).get(tensor) for each in optimizers]
            own = [each for state in states if isinstance(state, dict) for each in state.values()]
            beside = [each for each in own if isinstance(each, Tensor) and each.device == tensor.device]
            for each in (tensor, *(each for each in beside if each.dim() or not each.is_cpu)):
                if isinstance(each, Handle):
                    become(each, each.current().to(device, copy=True))
                elif each.device != device:
                    become(each, each.detach().to(device))


def _move_handle(handle: Handle, device: ClusterDevice) -> None:
    held = handle.held
    device = device if device.link else held.cluster.script_device  # the device that handles report
    if held.device.link is not None or device.link is None:
        group = [held, *(each for each in held.followers() if not each.is_lost)]
        fetch(each for each in group if each.device is not device)
        for each in group:
            each.move(device)
    if held.device.link is None:  # the script's memory may have other aliases, which must leave with it
        become(handle, handle.current())


def aliases_by_storage(tensors: Sequence[Tensor]) -> dict[int, list[Tensor]]:
    """Finds all tensors in the storages of these. It searches only if a storage has other users."""
    found = defaultdict(list)
    wanted = set(map(_torch.storage_id, tensors))
    for each in all_tensors() if any(map(has_aliases, tensors)) else tensors:
        if _torch.has_storage(each) and _torch.storage_id(each) in wanted:
            found[_torch.storage_id(each)].append(each)
    return found


def _leave(cluster: Cluster, tensor: Tensor, device: ClusterDevice, aliases: dict[int, list[Tensor]]) -> bool:
    if isinstance(tensor, Handle):  # as an alias of an earlier one
        return True
    own, values = View.of(tensor), bytes_of(tensor)
    others = (each for each in aliases[_torch.storage_id(tensor)] if not isinstance(each, Handle))
    views = [(each, View.of(each)) for each in (tensor, *(each for each in others if each is not tensor))]
    views = [(each, view) for each, view in views if view.begin < own.end and own.begin < view.end]
    for each, view in views:
        is_inside = own.begin <= view.begin and view.end <= own.end
        if not is_inside or not can_move(each) or own.begin % view.dtype.itemsize:
            return False
    held = RemoteStorage(cluster, device, own.end - own.begin)
    # A storage of exactly its size, as savers of state dicts expect.
    is_whole = held.size == len(values)
    held.copy = (
        values if is_whole else values.new_empty(0).set_(values.untyped_storage()[own.begin : own.end])
    )
    for each, view in views:
        offset = (view.begin - own.begin) // view.dtype.itemsize
        become(each, RemoteTensor.create(held, view._replace(offset=offset)))
    return True


def become(tensor: Tensor, other: Tensor) -> None:
    """Gives a leaf the memory of ``other``, which is used up."""
    gradient, version = tensor.grad, _torch.version(tensor)
    hooks = {name: own for name in _torch.ALL_TENSOR_HOOKS if (own := getattr(tensor, name)) is not None}
    is_in_graph = tensor.requires_grad and _torch.use_count(tensor) > 1
    new = other.create(other.held, View.of(other)) if isinstance(other, Handle) else other.data
    new = with_role_of(tensor, new)
    tensor.grad = None
    for name in hooks:  # or a graph from before would run them too
        setattr(tensor, name, {})
    swap_contents(tensor, new)
    _torch.set_versions([tensor], [version])
    tensor.grad = None if gradient is None else gradient.to(tensor.device)
    for name, own in hooks.items():
        setattr(tensor, name, own)
    if is_in_graph:
        new.register_post_accumulate_grad_hook(_forwarder(tensor))  # type: ignore[no-untyped-call]


@assign_data.register
def _assign_handle(values: Handle, target: Tensor) -> None:
    """Makes the target an alias of the handle, or else gives it a copy."""
    if can_move(target):
        with torch.inference_mode(False):
            become(target, values)
    else:
        _torch.set_data(target, fetched(values.detach()))


def return_to_script(model: torch.nn.Module) -> None:
    """Makes the model's handles ordinary tensors. A copy of a placed model has handles, but no placement."""
    for weight in map(codes_of, (*model.parameters(), *model.buffers())):
        for each in (weight, weight.grad) if isinstance(weight, Handle) else ():
            if isinstance(each, Handle):
                with (cluster := each.held.cluster).lock:
                    move(cluster, [Move(each, cluster.script_device)])


def _forwarder(tensor: Tensor) -> Callable[[Tensor], None]:
    """Returns a hook that passes on the gradient of a graph from before a move."""

    def forward(old: Tensor) -> None:
        gradient, old.grad = old.grad, None
        if gradient is not None:
            torch.autograd.backward(tensor, gradient.to(tensor.device))

    return forward


def move_beside(cluster: Cluster, pairs: Iterable[tuple[Tensor, Tensor | RemoteStorage]]) -> None:
    """Moves each first tensor to the device of the second, which it then follows.

    It leaves the script's memory at once: for its worker, or for a file if its leader has not been sent yet.
    """
    leaders = [(each, leader.held if isinstance(leader, Handle) else leader) for each, leader in pairs]
    moves = [
        (Move(each, device), leader)
        for each, leader in leaders
        for device in [
            leader.location() if isinstance(leader, RemoteStorage) else location_of(leader, cluster)
        ]
        if can_move(each)
        and (location_of(each, cluster) is not device or (isinstance(each, Handle) and not device.link))
    ]
    fetch(each.tensor.held for each, _ in moves if isinstance(each.tensor, Handle))
    move(cluster, [each for each, _ in moves])
    for (tensor, _), leader in moves:
        if isinstance(tensor, Handle) and isinstance(leader, RemoteStorage):
            tensor.held.follow(leader)
            if leader.number:
                upload([tensor.held])
            else:  # the first plan may choose another device
                tensor.held.copy = in_file(tensor.held.values(), may_share=False)


def move_accumulators(cluster: Cluster) -> None:
    """Moves the script's tensors that have accumulated a worker's weight twice to that worker."""
    leaders = {
        _torch.storage_address(memory): held
        for memory, (count, reference) in list(accumulators.items())
        if count > 1 and (held := reference()) is not None and held.cluster is cluster
    }
    if leaders:
        found = (each for each in plain_tensors() if _torch.has_storage(each))
        pairs = [
            (each, leaders[_torch.storage_id(each)]) for each in found if _torch.storage_id(each) in leaders
        ]
        accumulators.clear()
        move_beside(
            cluster, [(each, held) for each, held in pairs if each.numel() * each.element_size() == held.size]
        )
