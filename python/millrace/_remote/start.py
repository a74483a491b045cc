"""Finds the cluster for ``parallelize``'s arguments. Models with equal arguments share one."""

import functools
import os
import weakref
from collections.abc import Hashable, Sequence
from pathlib import Path

import torch

from .. import _native
from .._errors import Error, invalid, warn
from .._launch import hosts as host_launch
from .._wording import counted
from .cluster import Cluster

Hosts = Sequence[str] | str | os.PathLike[str]
Devices = Sequence[str | int | torch.device] | str

_clusters = weakref.WeakValueDictionary[Hashable, Cluster]()
_launched: list[Cluster] = []  # the workers of `millrace run` cannot be started again, so it is never dropped


def device_names(devices: Devices | None) -> list[str]:
    """Checks the argument ``devices``. Every GPU among the results has an index."""
    if devices is None:
        return []
    accelerator = torch.accelerator.current_accelerator()
    kind, count = (accelerator.type, torch.accelerator.device_count()) if accelerator else ("cuda", 0)
    if devices == "all":
        if not count:
            text = 'devices="all" finds no GPU; `millrace doctor` says why, or leave out devices for the CPU'
            raise Error(text, code="unsupported")
        return list(_usable_gpus(*(f"{kind}:{index}" for index in range(count))))
    wrong = invalid(f'devices must be "all", "map" or a list such as ["cuda:0", "cuda:1"], not {devices!r}')
    if isinstance(devices, str) or not isinstance(devices, Sequence) or not devices:
        raise wrong
    try:
        found = [torch.device(kind, each) if type(each) is int else torch.device(each) for each in devices]
    except (RuntimeError, TypeError):
        raise wrong from None
    if [each.type for each in found] == ["cpu"]:
        return ["cpu"]
    if len(set(found)) < len(found) or any(each.type != kind or each.index is None for each in found):
        raise invalid(f'devices must be different GPUs with an index, or ["cpu"] alone, not {devices!r}')
    if missing := [each for each in found if each.index >= count]:
        text = f"devices names {missing[0]}, but PyTorch sees {counted(count, 'GPU')}"
        raise Error(text, code="unsupported")
    return list(map(str, found))


@functools.cache  # or a later model would miss the GPUs that an earlier one has filled
def _usable_gpus(*names: str) -> list[str]:
    usable, notes = _native.usable_gpus(list(names))
    for note in notes:
        warn(f"millrace: {note}")
    return usable


def cluster_for(
    hosts: Hosts | None,
    devices: list[str],
    held: list[str],
    config: str,
    timeout_s: float | None,
    may_stream: bool = False,
    is_verbose: bool = False,
) -> Cluster | None:
    """Returns None if there is nothing to place. The workers of ``millrace run`` take the place of ``hosts``.

    The script uses ``devices``, else those of the host file, else the GPUs that have ``held`` the model so
    far. Beside workers it otherwise takes its share of its host's GPUs, as they do. If it ``may_stream``, one
    CPU is a cluster too.
    """
    wants_gpus = devices not in ([], ["cpu"])

    def if_useful(cluster: Cluster) -> Cluster | None:
        may_grow = cluster.hosts is not None and cluster.hosts.expects_more
        return cluster if len(cluster.devices) > 1 or may_grow or wants_gpus or may_stream else None

    if (launched := host_launch.launched(timeout_s)) is not None:
        launched.is_verbose |= is_verbose
        if not _launched:
            _launched.append(Cluster(launched, devices or launched.devices or held, config, timeout_s))
        own = [str(device.torch_device) for device in _launched[0].devices if not device.link]
        if devices not in ([], own):
            raise invalid(f"under `millrace run` all models share the devices of the first, which are {own}")
        return if_useful(_launched[0])
    if hosts is None:
        if not (wants_gpus or may_stream) and (devices or len(held) < 2):
            return None
        devices = ["cpu"] if may_stream else devices
        key: Hashable = tuple(devices or held)
        if (cluster := _clusters.get(key)) is None or not cluster.close.alive:
            cluster = _clusters[key] = Cluster(None, devices or held, config, timeout_s)
        return cluster
    if not isinstance(hosts, str | os.PathLike | Sequence):
        raise invalid(f"hosts must be a list of names or a host file, not {hosts!r}")
    names = Path(hosts).resolve() if isinstance(hosts, str | os.PathLike) else tuple(map(str, hosts))
    key = (names, *devices)
    cluster = _clusters.get(key)
    if cluster is None or not cluster.close.alive or len(cluster.live_devices) < len(cluster.devices):
        started = host_launch.start(hosts, timeout_s)
        started.is_verbose = is_verbose
        cluster = _clusters[key] = Cluster(started, devices or started.devices or held, config, timeout_s)
    return if_useful(cluster)


def is_permanent(cluster: Cluster) -> bool:
    return cluster in _launched
