"""Keeps the gradients and the state of the script's optimizers beside their weights."""

import contextlib
import functools
import itertools
import weakref
from collections import defaultdict
from collections.abc import Callable, Iterator
from typing import Any, Protocol

import torch
from torch import Tensor
from torch.optim.optimizer import (
    Optimizer,
    register_optimizer_step_post_hook,
    register_optimizer_step_pre_hook,
)

from .. import _native
from .._convert.module.state import patched
from .._errors import warn
from .._tensors.mapped import in_files
from .._wording import byte_count
from .cluster import Cluster
from .fused_adam import fusing_adam
from .handle import Handle
from .moves import move_beside, move_to_devices
from .storage import RemoteStorage, upload


class _StepTraffic:
    """Warns once if an optimizer's steps update the workers' weights in the script.

    Bytes that a step only fetches say nothing, because its closure may convert the model or read weights.
    """

    _WATCHED_STEPS = 2  # the first may write for other reasons, such as creating its state

    def __init__(self) -> None:
        self.steps = 0
        self._writes: dict[int, int] = {}  # of each storage before the step, by its serial number

    def start(self, optimizer: Optimizer) -> None:
        self.steps += 1
        if self.steps == self._WATCHED_STEPS:
            self._writes = {each.serial: each.writes for each in _weights_on_workers(optimizer)}

    def finish(self, optimizer: Optimizer) -> None:
        if self.steps != self._WATCHED_STEPS:
            return
        weights = _weights_on_workers(optimizer)
        written = (each for each in weights if each.writes != self._writes.get(each.serial, each.writes))
        here = {each for each in written if not (each.number or each.slices)} | {
            each for each in weights if each.lent_checksum
        }
        if 2 * (size := sum(each.size for each in here)) > sum(each.size for each in weights):
            warn(
                f"millrace: the workers cannot run the update of {type(optimizer).__name__}, so each step "
                f"computes {byte_count(size)} of weights in the script and sends them back; PyTorch's "
                "optimizers, such as AdamW and Adafactor, move no weights"
            )


class StepListener(Protocol):
    def before_step(self, optimizer: Optimizer) -> None: ...
    def after_step(self, optimizer: Optimizer) -> None: ...


_traffic = weakref.WeakKeyDictionary[Optimizer, _StepTraffic]()
step_listeners = weakref.WeakSet[StepListener]()  # they come before any tensor is moved


@contextlib.contextmanager
def following_weights(has_gpus: Callable[[], bool]) -> Iterator[None]:
    """Moves an optimizer's tensors before each step, and after it loads a state dict."""
    load = Optimizer.load_state_dict

    @functools.wraps(load)
    def load_state_dict(optimizer: Optimizer, state_dict: dict[str, Any]) -> None:
        load(optimizer, state_dict)
        _settle(optimizer, has_gpus(), is_loaded=True)
        _traffic.pop(optimizer, None)  # the next step returns what the script frees until then

    def before_step(optimizer: Optimizer, args: object, kwargs: object) -> None:
        if not torch.compiler.is_compiling():
            for listener in list(step_listeners):
                listener.before_step(optimizer)
            traffic = _traffic.setdefault(optimizer, _StepTraffic())
            _settle(optimizer, has_gpus(), is_loaded=not traffic.steps)
            traffic.start(optimizer)

    def after_step(optimizer: Optimizer, args: object, kwargs: object) -> None:
        if not torch.compiler.is_compiling() and optimizer in _traffic:
            _traffic[optimizer].finish(optimizer)
        for listener in [] if torch.compiler.is_compiling() else list(step_listeners):
            listener.after_step(optimizer)

    with (
        patched(Optimizer, "load_state_dict", load_state_dict),
        fusing_adam(),
        register_optimizer_step_pre_hook(before_step),
        register_optimizer_step_post_hook(after_step),
    ):
        yield


def _settle(optimizer: Optimizer, has_gpus: bool, is_loaded: bool) -> None:
    """Moves gradients and state to their weights. State that ``is_loaded`` may come from a checkpoint."""
    if not (has_gpus or is_loaded) and (not _has_handles(optimizer) or _is_settled(optimizer)):
        return
    pairs = [
        (each, weight)
        for weight in _weights(optimizer)
        for each in (weight.grad, *_state_of(optimizer, weight))
        # A step count belongs on the CPU, except that of a fused optimizer on a GPU.
        if each is not None and (each is weight.grad or each.dim() or not each.is_cpu)
    ]
    by_cluster = defaultdict(list)
    for each, weight in pairs:  # the weight decides, because state may be from an earlier cluster
        if isinstance(owner := weight if isinstance(weight, Handle) else each, Handle):
            by_cluster[owner.held.cluster].append((each, weight))
    for cluster, own in by_cluster.items():
        with cluster.lock:
            move_beside(cluster, own)
            if is_loaded and optimizer.state:
                _send_now(cluster, own)
    if has_gpus:  # Lightning puts all state on the first GPU
        on_gpus = ((each, leader.device) for each, leader in pairs if not (each.is_cpu or leader.is_cpu))
        move_to_devices([(each, device) for each, device in on_gpus if each.device != device])
    if is_loaded and optimizer.state:
        _copy_mapped_state(optimizer)
        _native.return_freed_memory()


def _has_handles(optimizer: Optimizer) -> bool:
    weights, states = list(_weights(optimizer)), optimizer.state.values()
    of_states = itertools.chain.from_iterable(each.values() for each in states if isinstance(each, dict))
    kinds = set(map(type, itertools.chain(weights, (each.grad for each in weights), of_states)))
    return any(issubclass(kind, Handle) for kind in kinds)


def _is_settled(optimizer: Optimizer) -> bool:
    """Whether all gradients and state are at their weights' workers, or are ordinary beside ordinary ones."""
    for weight in _weights(optimizer):
        device = weight.held.device if isinstance(weight, Handle) else None
        if device is not None and (device.link is None or device.link.is_lost):
            return False
        gradient = weight.grad
        for each in (gradient, *_state_of(optimizer, weight)):
            if isinstance(each, Handle):
                if each.held.device is not device:
                    return False
            elif device is not None and each is not None and (each is gradient or each.dim()):
                return False
    return True


def _send_now(cluster: Cluster, pairs: list[tuple[Tensor, Tensor]]) -> None:
    """Sends the state of the weights that are on workers. A link keeps its messages until a reply."""
    handles = (each for each, weight in pairs if isinstance(weight, Handle) and weight.held.number)
    storages = [each.held for each in handles if isinstance(each, Handle)]
    upload(storages)
    for link in {each.device.link for each in storages if each.device.link}:
        cluster.ask(link)


def _copy_mapped_state(optimizer: Optimizer) -> None:
    """Copies the state that ``torch.load(mmap=True)`` has left in its file, which a save may truncate."""
    states = (each for weight in _weights(optimizer) for each in _state_of(optimizer, weight))
    dense = [each for each in states if type(each) is Tensor and each.is_cpu and each.layout == torch.strided]
    for each, is_mapped in zip(dense, in_files(dense), strict=True):
        if is_mapped and not each.is_shared():  # type: ignore[no-untyped-call]
            each.data = each.detach().clone()


def _weights(optimizer: Optimizer) -> Iterator[Tensor]:
    return (each for group in optimizer.param_groups for each in group["params"])


def _state_of(optimizer: Optimizer, weight: Tensor) -> list[Tensor]:
    state = optimizer.state.get(weight)
    return [each for each in state.values() if isinstance(each, Tensor)] if isinstance(state, dict) else []


def _weights_on_workers(optimizer: Optimizer) -> set[RemoteStorage]:
    handles = (each for each in _weights(optimizer) if isinstance(each, Handle))
    return {each.held for each in handles if each.held.device.link and each.requires_grad}
