"""Queues an update of lists of tensors, such as a fused optimizer's, for those that are complete on a worker.

Such an operator has no results, and needs no device chosen and nothing moved. The general path of
``operators`` would spend most of a small model's step on finding that out, for four tensors per weight.
"""

import itertools
from collections import defaultdict
from collections.abc import Sequence
from typing import Any

from torch import Tensor

from .._convert.ir.graph import encode_argument
from .cluster import ClusterDevice
from .handle import Handle, ref_of
from .operands import operands_at
from .results import OperatorInfo


def queue_on_workers(info: OperatorInfo, values: list[Any]) -> list[Any] | None:
    """Returns the arguments with only the remaining weights, or None if there are none."""
    lists = [index for index, value in enumerate(values) if isinstance(value, list | tuple) and value]
    written = [index for index in lists if index in info.written]
    if any(isinstance(value, Tensor) for value in values) or len({len(values[i]) for i in lists}) != 1:
        return values
    items = defaultdict[ClusterDevice | None, list[int]](list)
    for item, tensors in enumerate(zip(*(values[index] for index in written), strict=True)):
        items[_common_worker(tensors)].append(item)

    def of_items(own: list[int]) -> list[Any]:
        return [[value[item] for item in own] if i in lists else value for i, value in enumerate(values)]

    for device, own in items.items():
        if device is not None:
            _queue(info, of_items(own), lists, device)
    return of_items(items[None]) if None in items else None


def _common_worker(tensors: Sequence[Any]) -> ClusterDevice | None:
    if (
        not isinstance(tensors[0], Handle)
        or (device := tensors[0].held.device).link is None
        or device.is_lost
    ):
        return None
    for each in tensors:
        if not isinstance(each, Handle):
            return None
        if (
            each.held.device is not device
            or not each.held.number
            or each.held.lent_checksum
            or each.held.slices
        ):
            return None
    return device


def _queue(info: OperatorInfo, values: list[Any], lists: list[int], device: ClusterDevice) -> None:
    cluster, refs = values[0][0].held.cluster, list[object]()
    arguments = [
        value if index in lists else encode_argument(value, {}) for index, value in enumerate(values)
    ]
    with cluster.lock:
        # The lists that an optimizer only reads are step counts, which the script has.
        read = {index: _without_equals(values[index]) for index in lists if index not in info.written}
        sent = {index: operands_at(cluster, device, counts, keeps=False) for index, counts in read.items()}
        for index in lists:
            first = len(refs)
            refs += [each.ref for each in sent[index]] if index in sent else map(ref_of, values[index])
            arguments[index] = [{"value": str(number)} for number in range(first, len(refs))]
        for each in itertools.chain.from_iterable(values[index] for index in lists if index not in sent):
            each.held.before_write()
        assert device.link is not None
        device.link.may_have_failed = True
        command = {
            "do": "op",
            "op": info.name,
            "in": refs,
            "device": device.index,
            "args": arguments,
            "out": [],
        }
        cluster.send(device.link, command)
        device.link.flush()  # so that it computes while the script goes on


def _without_equals(counts: Sequence[Tensor]) -> list[Tensor]:
    """Replaces each of an optimizer's step counts by the first equal one, so that a value is sent once."""
    first: dict[object, Tensor] = {}
    return [
        first.setdefault((each.dtype, each.item()), each)
        if type(each) is Tensor and each.is_cpu and not each.dim()
        else each
        for each in counts
    ]
