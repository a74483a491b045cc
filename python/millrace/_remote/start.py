"""Finds the fleet for ``parallelize``'s arguments. Models with equal arguments share one."""

import os
import weakref
from collections.abc import Hashable, Sequence
from pathlib import Path

from .. import _hosts
from .._errors import invalid
from .fleet import Fleet

Hosts = Sequence[str] | str | os.PathLike[str]

_fleets = weakref.WeakValueDictionary[Hashable, Fleet]()
_launched: list[Fleet] = []  # the workers of `millrace run` cannot be started again, so it is never dropped


def fleet_for(hosts: Hosts | None, device: str, config: str, timeout_s: float | None) -> Fleet | None:
    """Returns None if there are no workers. Those of ``millrace run`` take the place of ``hosts``."""
    if (launched := _hosts.launched()) is not None:
        if not _launched:
            _launched.append(Fleet(launched, launched.devices or [device], config, timeout_s))
        return _launched[0] if len(_launched[0].sites) > 1 else None
    if hosts is None:
        return None
    if not isinstance(hosts, str | os.PathLike | Sequence):
        raise invalid(f"hosts must be a list of names or a host file, not {hosts!r}")
    key = Path(hosts).resolve() if isinstance(hosts, str | os.PathLike) else tuple(map(str, hosts))
    fleet = _fleets.get(key)
    if fleet is None or not fleet.close.alive or len(fleet.live_sites) < len(fleet.sites):
        started = _hosts.start(hosts)
        fleet = _fleets[key] = Fleet(started, started.devices or [device], config, timeout_s)
    return fleet if len(fleet.sites) > 1 else None


def is_launched() -> bool:
    return _hosts.launched() is not None


def is_permanent(fleet: Fleet) -> bool:
    return fleet in _launched
