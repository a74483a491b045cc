"""``millrace.parallelize``: a module whose calls run on Millrace's workers, in the user's own loop.

- ``routing`` intercepts a call, and chooses an earlier conversion, a new one, or Python. The converter's
  guards notice when what a trace has read changes.
- ``calls`` runs a converted call, and connects it to autograd.
- ``workers`` loads and runs programs: on threads, in local processes, or where placed weights are.
- ``ddp`` gives the model the interface of DistributedDataParallel under torchrun, whose processes ``world``
  connects.
- ``reporting`` tells the user where calls ran, and ``layout`` asks the native library for plans.

- Layers take weights as arguments, so each call passes the module's own tensors, and replicas share them.
  With no flat buffer there is nothing to keep in step with `p.data = x`, and every conversion may have its
  own plan.
- A call is a pure function. New values of buffers are outputs, which Python stores after it has succeeded.
  Repeating it needs only its trace, inputs and seed, whatever has happened to the module since.
- Beside a loss, the program of a `parallelize` call leaves out per-token outputs (calls/deferred).
  Reading one repeats the forward pass. call/snapshot keeps that call's weights, by copying each just before
  libtorch writes to it.
"""

import os
from collections.abc import Sequence
from typing import Literal, TypeVar

import torch

from .._convert.module.state import check_module, uncompiled
from .._convert.weights import bnb_layers, quantization, unread
from .._errors import invalid
from .._launch.hosts import is_launched
from .._native import ExecutionPath, cache_limit_bytes
from .._remote import moves, streaming
from .._remote.start import device_names, fleet_for
from .._script.config import Config, Table, split_fallback, split_key
from .._script.devices import gpus_of
from . import world
from .layout import Layout
from .reporting.report import Explanation
from .routing.attachment import Attachment, attachment_of
from .routing.compilation import Bypass
from .workers.device_map import remove_device_map

__all__ = ["Explanation", "parallelize", "release"]

Model = TypeVar("Model", bound=torch.nn.Module)


def parallelize(
    model: Model,
    *,
    parallel: Table | None = None,
    rule: Table | None = None,
    train: Table | None = None,
    processes: int = 1,
    hosts: Sequence[str] | str | os.PathLike[str] | None = None,
    devices: Sequence[str | int | torch.device] | Literal["all", "map"] | None = None,
    quantize: str | None = None,
    verbose: bool = True,
) -> Model:
    """Changes the module in place so that its calls run as a pipeline or on replicas, and returns it.

    The script keeps its loop, loss and optimizer, and gets the same result up to rounding and random draws.
    The first call converts, profiles and plans. A call that does not convert runs in Python, with a warning.
    Under torchrun each process passes its own batch and gets averaged gradients, as with DDP.
    ``torch.manual_seed`` seeds Millrace's draws.
    A module on a GPU runs there. Frozen weights that do not fit in memory are streamed from their files.

    Args:
        model: The module. Its class, parameters and state dict stay as they are.
        parallel: These keys of the ``[parallel]`` table: ``stages``, ``replicas``, ``workers``, ``threads``,
            ``microbatches``, ``microbatch_size``, ``schedule`` (any with a flush), ``chunks``, ``recompute``,
            ``plan``, ``cluster``, ``memory_bytes``, ``boundary_codec``, ``timeout_s``, ``encrypt``, and
            ``split="sequence"`` with ``split_parts``. What it leaves open is planned. With hosts or
            devices, a worker is one of those, ``codec`` compresses the gradients between processes, and
            ``schedule="pipedream-2bw"`` applies each gradient one step late.
        rule: The options of ``parallel["rule"]``. Under torchrun, that exchange rule takes the place of
            averaging the gradients.
        train: ``{"fallback": "error"}`` raises instead of running a call in Python. Also ``kernels``, and
            ``trained_weights``: whether ``"script"`` or ``"workers"`` hold them across hosts.
        processes: Local processes, this one included. They share the weights' memory.
        hosts: Hosts among which to divide the weights: a list of names for ssh, or a host file. The script
            runs here alone. Under ``millrace run`` the command's hosts are used instead.
        devices: This process's GPUs among which to divide the weights, ``"all"``, or ``"map"`` to keep those
            of its ``device_map``. Results return to the device of the inputs.
            No GPU has run this yet; see ``millrace doctor --self-test``.
        quantize: ``"int8"`` or ``"nf4"``: replaces the frozen weights of linear layers, embeddings and
            stacked experts with read-only ones in 8 or 4 bits. They stay so after ``release``.
        verbose: Whether to print the plan.
    """
    check_module(model)
    quantization.check_format(quantize)
    cache_limit_bytes()  # raises here, and not in a worker, if its variable is malformed
    if type(processes) is not int or processes < 1:
        raise invalid(f"processes must be a whole number from 1, not {processes!r}")
    train, forbids_fallback = split_fallback(train)
    train, trained_weights = split_key(train, "trained_weights", ("auto", "script", "workers"))
    if hosts is not None and (processes > 1 or world.size() > 1):
        other = (
            "processes"
            if processes > 1
            else "a launcher's processes; start the script with `millrace run`, and leave out hosts"
        )
        raise invalid(f"hosts cannot be combined with {other}")
    keeps_map = devices == "map"
    names = [] if keeps_map else device_names(devices)
    if keeps_map and (hosts is not None or is_launched() or not gpus_of(model)):
        raise invalid('devices="map" needs a model whose weights are on GPUs, and takes no other hosts')
    if (keeps_map or names not in ([], ["cpu"])) and processes > 1:
        raise invalid("devices cannot be combined with processes; for several pipelines, use torchrun")
    processes = 1 if is_launched() else processes
    config = Config(parallel, rule, train, processes, may_delay=True, replaces_ddp=world.size() > 1)
    will_be_placed = hosts is not None or is_launched() or keeps_map or names not in ([], ["cpu"])
    splits_sequence = config.parallel.get("split") == "sequence"
    if splits_sequence and will_be_placed:
        raise invalid(
            "with hosts or devices, sequences are divided only by millrace.Trainer", "parallel.split"
        )
    tables = config.parallel, config.train
    layout = Layout(
        ExecutionPath.PARALLELIZE, *tables, processes, forbids_fallback, will_be_placed, config.rule
    )
    if isinstance(uncompiled(model), torch.nn.parallel.DistributedDataParallel):
        raise invalid("pass the module itself, without DistributedDataParallel around it")
    if any(parameter.is_meta for parameter in model.parameters()):
        raise invalid("a model on the meta device needs millrace.Trainer, with weights=")
    release(model)
    # Processes that share or broadcast the weights write them, which takes them out of their files.
    is_on_cpu = names in ([], ["cpu"]) and processes == 1 and world.size() <= 1 and not gpus_of(model)
    # On one GPU there is nothing to divide, and bitsandbytes has its own kernels.
    if not gpus_of(model) or hosts is not None or is_launched() or keeps_map or names:
        bnb_layers.adopt_all(model, is_for_cpu=names in ([], ["cpu"]))
    may_stream = (
        is_on_cpu
        and not splits_sequence
        and streaming.needs_placement(
            model,
            layout.parallel.get("memory_bytes"),
            layout.workers,
            bool(layout.stage_keys()),
            quantize,
            is_alone=hosts is None and not is_launched(),
        )
    )
    if quantize is not None:
        quantization.quantize_in_place(model, quantize)
    unread.convert_all(model)
    held = list(map(str, gpus_of(model))) if processes == 1 else []
    # Unless it asks for a pipeline, a script that has divided its model decides where the results are.
    held = held if keeps_map or hosts is not None or is_launched() else held[:1]
    needs_fleet = may_stream or layout.delays
    fleet = fleet_for(hosts, names, held, layout.runner_config, layout.timeout_s, needs_fleet, verbose)
    if fleet is not None:
        remove_device_map(uncompiled(model))
        layout.place(trained_weights, fleet.gpus, keeps_devices=keeps_map)
    else:
        moves.bring_home(model)
    attachment = Attachment(uncompiled(model), layout, verbose, fleet)
    if model is not uncompiled(model):
        attachment.compiler = vars(model)["dynamo_ctx"]
        vars(model)["forward"] = Bypass(uncompiled(model), model.forward)
    return model


def release(model: torch.nn.Module) -> None:
    """Undoes ``parallelize`` for the module and its submodules, and ends their workers.

    Under an exchange rule it waits for the other processes, and all get the rule's consensus weights.
    """
    check_module(model)
    for attachment in filter(None, map(attachment_of, model.modules())):
        attachment.remove()
    bnb_layers.restore_all(model)
    for attributes in map(vars, model.modules()):
        if isinstance(attributes.get("forward"), Bypass):
            attributes["forward"] = attributes["forward"].__wrapped__
