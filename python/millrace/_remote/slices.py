"""Divides a tensor among devices, and runs elementwise operators and norms on its slices.

That lets several replicas update one large weight. Any other operator reads the joined values.
"""

import functools
from collections.abc import Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from .. import _torch
from .._convert.ir.graph import aten, invoke, map_leaves
from .cluster import Cluster, ClusterDevice
from .handle import Handle, View
from .results import OperatorInfo, predict, tensors_in
from .storage import RemoteStorage

_ALIGNMENT = 16  # elements
_ELEMENTWISE = {"_to_copy", "copy", "empty_like", "fill", "full_like", "ones_like", "zero", "zeros_like"}
_NORMS = (aten.linalg_vector_norm.default, aten._foreach_norm.Scalar)
_KEPT_FORMATS = (None, torch.preserve_format, torch.contiguous_format)


class Slice(NamedTuple):
    device: ClusterDevice
    elements: range


Slicing = tuple[Slice, ...]


def slicing_of(elements: int, shares: Sequence[tuple[ClusterDevice, int]]) -> Slicing:
    """Returns slices in proportion to the shares, or none if there would not be two."""
    slices, total, before, begin = [], sum(share for _, share in shares), 0, 0
    for device, share in shares:
        before += share
        end = elements if before == total else elements * before // total // _ALIGNMENT * _ALIGNMENT
        slices += [Slice(device, range(begin, end))] if end > begin else []
        begin = end
    return tuple(slices) if len(slices) > 1 else ()


def can_slice(tensor: Tensor) -> bool:
    """Whether it is a worker's tensor whose elements are its storage, in order."""
    if not isinstance(tensor, Handle) or tensor.held.device.link is None or not tensor.dim():
        return False
    return tensor.is_contiguous() and tensor.nbytes == tensor.held.size > 0


def slices_of(tensor: Tensor, slicing: Slicing) -> list[Tensor]:
    """Returns vectors with these elements. They are its own slices if it ``can_slice``."""
    if not (isinstance(tensor, Handle) and can_slice(tensor)):
        return [tensor.reshape(-1)[each.elements.start : each.elements.stop] for each in slicing]
    held, width = tensor.held, tensor.element_size()
    held.take_back()
    if [each.size for each in held.slices] != [width * len(each.elements) for each in slicing]:
        held.divide([(each.device, width * len(each.elements)) for each in slicing])
    with torch.inference_mode(False):
        return [
            tensor.create(each, View(tensor.dtype, (each.size // width,), (1,), 0)) for each in held.slices
        ]


def from_slices(cluster: Cluster, device: ClusterDevice, vectors: Sequence[Tensor]) -> RemoteStorage:
    """Returns a storage that takes over the memory of new vectors."""
    slices = []
    for each in vectors:
        if isinstance(each, Handle):
            slices.append(each.held)
        else:
            slices.append(RemoteStorage(cluster, cluster.script_device, each.nbytes))
            slices[-1].copy = each.view(torch.uint8)
    held = RemoteStorage(cluster, device, sum(each.size for each in slices))
    held.slices = slices
    return held


@functools.cache
def _is_elementwise(info: OperatorInfo) -> bool:
    if info.is_random or not info.runs_on_workers or len(info.returned) > 1:
        return False
    name = _torch.opname(info.op).removeprefix("_foreach_").removesuffix("_")
    if info.name.startswith("aten::_foreach_") and name != "max" and (packet := getattr(aten, name, None)):
        overloads = (getattr(packet, each) for each in packet.overloads())
        return name in _ELEMENTWISE or any(torch.Tag.pointwise in each.tags for each in overloads)
    return info.is_fused_update or name in _ELEMENTWISE or torch.Tag.pointwise in info.op.tags


def _suits_slices(info: OperatorInfo, values: list[Any]) -> bool:
    named = dict(zip(info.names, values, strict=True))
    if info.op in _NORMS:
        return named["ord"] > 0 and named.get("dim") is None and not named.get("keepdim")
    is_plain = named.get("memory_format") in _KEPT_FORMATS and named.get("layout") in (None, torch.strided)
    stays = named.get("device") in (None, torch.device("cpu")) and not named.get("pin_memory")
    return info.op is aten.sum.default or (_is_elementwise(info) and is_plain and stays)


def _first_sliced(tensors: Sequence[Tensor]) -> Handle | None:
    return next((each for each in tensors if isinstance(each, Handle) and each.held.slices), None)


def run(info: OperatorInfo, values: list[Any]) -> Any:
    """Runs an operator on each slice, or returns ``NotImplemented``. A list of tensors has one item."""
    tensors = tensors_in(values)
    if (first := _first_sliced(tensors)) is None or not _suits_slices(info, values):
        return NotImplemented
    if (prediction := predict(info, values, tensors)) is not None and prediction.needs_no_values:
        return NotImplemented  # it returns its operand
    written = tensors_in([values[index] for index in info.written])
    with first.held.cluster.lock:
        for each in (each for each in tensors if isinstance(each, Handle)):
            each.held.take_back()
            if any(each is other for other in written):  # a watcher may run a call, which may move weights
                each.held.tell_watchers()
        large: list[Any] = [each for each in tensors if each.dim() or _first_sliced([each]) is not None]
        if (first := _first_sliced(large)) is None or not all(each.dim() for each in written):
            return NotImplemented
        cluster = first.held.cluster
        if not all(
            can_slice(each) and each.shape == first.shape and each.held.cluster is cluster for each in large
        ):
            return NotImplemented
        found = _run_on_slices(info, values, first, large, written)
    if info.returned != [None]:  # it returns nothing, or an argument
        return next((values[index] for index in info.returned if index is not None), None)
    results = [each[0] if info.is_listwise else each for each in found]
    if info.op is aten.sum.default:
        result = torch.stack(results).sum(dtype=results[0].dtype)
    elif info.op in _NORMS:
        result = torch.linalg.vector_norm(torch.stack(results), values[1])
    else:
        held = from_slices(cluster, first.held.device, results)
        result = first.create(held, View.of(first)._replace(dtype=results[0].dtype))
        if info.ignores_values or info.is_copy:
            held.follow(first.held)
    return [result] if info.is_listwise else result


def _run_on_slices(
    info: OperatorInfo, values: list[Any], first: Handle, large: list[Handle], written: list[Any]
) -> list[Any]:
    slicing, begin = [], 0
    for each in first.held.slices:
        slicing.append(Slice(each.device, range(begin, begin := begin + each.size // first.element_size())))
    vectors = {id(each): slices_of(each, tuple(slicing)) for each in large}
    for each in written:
        each.held.before_write_of_slices()

    def run_on(index: int) -> object:
        own = map_leaves(values, lambda leaf: vectors[id(leaf)][index] if id(leaf) in vectors else leaf)
        return invoke(info.op, own)

    workers_first = sorted(range(len(slicing)), key=lambda index: slicing[index].device.link is None)
    with torch.inference_mode(False), torch.no_grad():
        found = {index: run_on(index) for index in workers_first}
    return [found[index] for index in sorted(found)]
