"""Chooses a trainer's device, processes and backend."""

import json

import torch

from .. import _native, _torch
from .._script.config import Config, Table
from .._script.devices import device_of

_GLOO_KEYS = ("chain_replication_steps", "global_replication_steps", "link_delay_s", "min_workers")


def place_trainer(
    model: torch.nn.Module,
    parallel: Table | None,
    rule: Table | None,
    train: Table | None,
    processes: int | None,
    backend: str,
    launched: int,
) -> tuple[Table, int, str]:
    """Returns ``train``, ``processes`` and ``backend`` with their defaults.

    A module on a GPU trains there, unless the run has several workers. Then each gets its own GPU.
    """
    config = Config(parallel, rule, train, max(launched, processes or 1))
    workers = config.parallel.get("workers", config.least_workers())
    if (own := device_of(model)).type != "cpu":
        if own.type == _torch.privateuse1_backend_name():
            config.train.setdefault("device", "privateuseone")
        config.train.setdefault("device", own.type if workers > 1 else str(own))
    if config.train.get("device") != "cuda" or launched > 1:
        return config.train, processes or 1, backend
    is_stated = workers > 1 or config.parallel.keys() & {"workers", "stages", "replicas"}
    if any(map(config.parallel.get, _GLOO_KEYS)):
        backend = backend or "gloo"
    tables = {
        "parallel": {"workers": workers if is_stated else "auto"},
        "train": {"device": "cuda", "batch": config.train.get("batch", 1 << 30)},
    }
    return config.train, *_native.gpu_defaults(json.dumps(tables), processes, backend)
