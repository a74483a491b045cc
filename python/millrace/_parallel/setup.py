"""The steps that ``parallelize`` takes before a model's first call, in their order."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal

import torch
from torch.nn import Module

from .._convert.module.state import check_module, uncompiled
from .._convert.weights import bnb_layers, quantization, unread
from .._errors import invalid
from .._launch.hosts import is_launched
from .._native import ExecutionPath, cache_limit_bytes
from .._remote import moves, streaming
from .._remote.cluster import Cluster
from .._remote.start import Hosts, cluster_for, device_names
from .._script.config import Config, Table, split_fallback, split_key
from .._script.devices import gpus_of
from . import world
from .layout import Layout
from .routing.attachment import Attachment
from .routing.compilation import Bypass
from .workers.device_map import remove_device_map


@dataclass(frozen=True)
class RequestedHardware:
    """Where the script asks to run. If it ``keeps_map``, the weights stay on the GPUs that they are on."""

    processes: int
    hosts: Hosts | None
    devices: list[str]
    keeps_map: bool

    @property
    def has_hosts(self) -> bool:
        return self.hosts is not None or is_launched()

    @property
    def names_gpus(self) -> bool:
        return self.devices not in ([], ["cpu"])

    @property
    def places_weights(self) -> bool:
        return self.has_hosts or self.keeps_map or self.names_gpus


def check_arguments(model: Module, quantize: str | None) -> None:
    check_module(model)
    quantization.check_format(quantize)
    cache_limit_bytes()  # raises here, and not in a worker, if its variable is malformed
    if isinstance(uncompiled(model), torch.nn.parallel.DistributedDataParallel):
        raise invalid("pass the module itself, without DistributedDataParallel around it")
    if any(parameter.is_meta for parameter in model.parameters()):
        raise invalid("a model on the meta device needs millrace.Trainer, with weights=")


def requested_hardware(
    model: Module,
    processes: int,
    hosts: Hosts | None,
    devices: Sequence[str | int | torch.device] | Literal["all", "map"] | None,
) -> RequestedHardware:
    """Raises if the arguments exclude each other."""
    if type(processes) is not int or processes < 1:
        raise invalid(f"processes must be a whole number from 1, not {processes!r}")
    if hosts is not None and (processes > 1 or world.size() > 1):
        other = (
            "processes"
            if processes > 1
            else "a launcher's processes; start the script with `millrace run`, and leave out hosts"
        )
        raise invalid(f"hosts cannot be combined with {other}")
    keeps_map = devices == "map"
    names = [] if keeps_map else device_names(devices)
    hardware = RequestedHardware(1 if is_launched() else processes, hosts, names, keeps_map)
    if keeps_map and (hardware.has_hosts or not gpus_of(model)):
        raise invalid('devices="map" needs a model whose weights are on GPUs, and takes no other hosts')
    if (keeps_map or hardware.names_gpus) and processes > 1:
        raise invalid("devices cannot be combined with processes; for several pipelines, use torchrun")
    return hardware


def requested_layout(
    hardware: RequestedHardware, parallel: Table | None, rule: Table | None, train: Table | None
) -> tuple[Layout, str]:
    """Checks the tables. Also returns the key ``trained_weights``."""
    train, forbids_fallback = split_fallback(train)
    train, trained_weights = split_key(train, "trained_weights", ("auto", "script", "workers"))
    config = Config(parallel, rule, train, hardware.processes, may_delay=True, replaces_ddp=world.size() > 1)
    if config.parallel.get("split") == "sequence" and hardware.places_weights:
        raise invalid(
            "with hosts or devices, sequences are divided only by millrace.Trainer", "parallel.split"
        )
    layout = Layout(
        ExecutionPath.PARALLELIZE,
        config.parallel,
        config.train,
        hardware.processes,
        forbids_fallback,
        hardware.places_weights,
        config.rule,
    )
    return layout, trained_weights


def prepare_weights(model: Module, hardware: RequestedHardware, layout: Layout, quantize: str | None) -> bool:
    """Quantizes or converts the frozen weights. Returns whether this host's CPU may have to stream them."""
    # Processes that share or broadcast the weights write them, which takes them out of their files.
    is_one_process = hardware.processes == 1 and world.size() <= 1
    is_on_cpu = is_one_process and not hardware.names_gpus and not gpus_of(model)
    # On one GPU there is nothing to divide, and bitsandbytes has its own kernels.
    if not gpus_of(model) or hardware.places_weights or hardware.devices:
        bnb_layers.adopt_all(model, is_for_cpu=not hardware.names_gpus)
    may_stream = (
        is_on_cpu
        and layout.parallel.get("split") != "sequence"
        and streaming.needs_placement(
            model,
            layout.parallel.get("memory_bytes"),
            layout.workers,
            bool(layout.stage_keys()),
            quantize,
            is_alone=not hardware.has_hosts,
        )
    )
    if quantize is not None:
        quantization.quantize_in_place(model, quantize)
    unread.convert_all(model)
    return may_stream


def start_workers(
    model: Module,
    hardware: RequestedHardware,
    layout: Layout,
    trained_weights: str,
    may_stream: bool,
    verbose: bool,
) -> Cluster | None:
    """Starts or reuses the workers that will hold the weights. Returns None if nothing is placed."""
    held = list(map(str, gpus_of(model))) if hardware.processes == 1 else []
    # Unless it asks for a pipeline, a script that has divided its model decides where the results are.
    held = held if hardware.keeps_map or hardware.has_hosts else held[:1]
    needs_cluster = may_stream or layout.delays
    cluster = cluster_for(
        hardware.hosts, hardware.devices, held, layout.runner_config, layout.timeout_s, needs_cluster, verbose
    )
    if cluster is not None:
        remove_device_map(uncompiled(model))
        layout.place(trained_weights, cluster.gpus, keeps_devices=hardware.keeps_map)
    else:
        moves.return_to_script(model)
    return cluster


def attach(model: Module, layout: Layout, cluster: Cluster | None, verbose: bool) -> None:
    """Intercepts the model's calls, also those through ``torch.compile``'s wrapper."""
    attachment = Attachment(uncompiled(model), layout, verbose, cluster)
    if model is not uncompiled(model):
        attachment.compiler = vars(model)["dynamo_ctx"]
        vars(model)["forward"] = Bypass(uncompiled(model), model.forward)
