"""``millrace.parallelize``: a module whose calls run on Millrace's workers, in the user's own loop.

- ``setup`` has the steps of ``parallelize`` itself.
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

from .._convert.module.state import check_module
from .._convert.weights import bnb_layers
from .._script.config import Table
from . import setup
from .reporting.report import Explanation
from .routing.attachment import attachment_of
from .routing.compilation import Bypass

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
    setup.check_arguments(model, quantize)
    hardware = setup.requested_hardware(model, processes, hosts, devices)
    layout, trained_weights = setup.requested_layout(hardware, parallel, rule, train)
    release(model)
    may_stream = setup.prepare_weights(model, hardware, layout, quantize)
    cluster = setup.start_workers(model, hardware, layout, trained_weights, may_stream, verbose)
    setup.attach(model, layout, cluster, verbose)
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
