"""Data parallelism between the processes of a launcher, by the convention of DistributedDataParallel.

Gradients are averaged when a backward pass ends, in the order of the parameters. So it does not matter which
calls ran on the workers and which in Python.
"""

import contextlib
import datetime
import functools
import itertools
import operator
import os
import weakref
from collections.abc import Callable, Iterable
from typing import Any

import torch
import torch.distributed
from torch import Tensor
from torch.nn import Module
from torch.utils import _pytree as pytree

from .._convert import state
from .._devices import device_of
from .._errors import invalid, warn

dist: Any = torch.distributed

_TIMEOUT = datetime.timedelta(minutes=30)  # PyTorch's: one process may evaluate or save in between
_BUCKET_BYTES = 25 << 20
_groups = itertools.count()


def world_size() -> int:
    """0 without a process group or torchrun."""
    if dist.is_initialized():
        return int(dist.get_world_size())
    return int(os.environ["WORLD_SIZE"]) if dist.is_torchelastic_launched() else 0


def rank() -> int:
    return int(dist.get_rank() if dist.is_initialized() else os.environ.get("RANK", 0))


def local_processes() -> int:
    return max(1, int(os.environ.get("LOCAL_WORLD_SIZE", world_size())))


def is_in_backward() -> bool:
    return bool(torch._C._current_graph_task_id() != -1)


def join(model: Module) -> "Reducer | None":
    """Makes a group of its own, so the script may make the default group before, after or never."""
    if not world_size():
        return None
    is_on_cpu = device_of(model).type == "cpu"
    if (
        world_size() > 1
        and is_on_cpu
        and any(isinstance(module, torch.nn.SyncBatchNorm) for module in model.modules())
    ):
        warn(
            "millrace: on the CPU, SyncBatchNorm cannot span the processes of a launcher; run the script "
            "once with processes=N, whose replicas share their batch norm statistics"
        )
    if dist.is_initialized():
        store = dist.distributed_c10d._get_default_store()
    else:
        store, _, _ = next(dist.rendezvous("env://", timeout=_TIMEOUT))
    prefix = f"millrace/{os.environ.get('TORCHELASTIC_RESTART_COUNT', 0)}/{next(_groups)}"
    return Reducer(model, dist.PrefixStore(prefix, store))


class Reducer:
    def __init__(self, model: Module, store: Any) -> None:
        self._model, self._store = weakref.ref(model), store
        self._group = dist.ProcessGroupGloo(store, rank(), world_size(), _TIMEOUT)
        self._gpu_group: Any = None
        self._hooks: dict[int, tuple[Tensor, Any]] = {}
        self._suspended = False  # inside no_sync
        self._is_wrapped = False
        self._is_wanted = True  # decided by the forward pass, as in DDP
        self._is_queued = self._has_gradients = False
        tensors = [*model.parameters(), *model.buffers()]
        if any(map(torch.nn.parameter.is_lazy, tensors)):
            raise invalid("lazy parameters cannot be broadcast; call the model once first")
        self._check_equal(tensors, "parameters or buffers")
        self._broadcast(tensors)
        self._hook_parameters()
        added = {"no_sync": self.no_sync, "module": _Unwrapped(model)}
        self._added = {name: value for name, value in added.items() if not hasattr(model, name)}
        self._added["__getstate__"] = self._state_of_copy
        vars(model).update(self._added)

    def remove(self, model: Module) -> None:
        for name in self._added:
            vars(model).pop(name, None)
        for _, handle in self._hooks.values():
            handle.remove()

    def _state_of_copy(self) -> Any:
        model = self._model()
        kind: Any = type(model)
        return {name: value for name, value in kind.__getstate__(model).items() if name not in self._added}

    def no_sync(self) -> contextlib.AbstractContextManager[None]:
        """The gradients of calls inside stay local until the backward pass of a call outside."""
        return state.patched(self, "_suspended", True)

    def after_forward(self, output: Any) -> None:
        self._is_wrapped |= torch.nn.parallel.DistributedDataParallel._active_ddp_module is not None
        if torch.is_grad_enabled() and not is_in_backward():
            self._is_wanted = not (self._suspended or self._is_wrapped)
            self._is_queued = self._has_gradients = False
            self._hook_parameters()
            # The parameters' hooks may first run in the nested backward pass of an activation checkpoint.
            for leaf in pytree.tree_leaves(output):
                if isinstance(leaf, Tensor) and leaf.grad_fn is not None:
                    leaf.grad_fn.register_prehook(lambda _: self._queue())

    def _trained(self) -> list[Tensor]:
        model = self._model()
        return [] if model is None else [p for p in model.parameters() if p.requires_grad and p.is_leaf]

    def _hook_parameters(self) -> None:
        for parameter in self._trained():
            if id(parameter) not in self._hooks:
                handle = parameter.register_post_accumulate_grad_hook(self._accumulated)  # type: ignore[no-untyped-call]
                self._hooks[id(parameter)] = (parameter, handle)

    def _accumulated(self, parameter: Tensor) -> None:
        self._has_gradients = True
        self._queue()

    def _queue(self) -> None:
        if self._is_wanted and not self._is_queued:
            self._is_queued = True
            torch.autograd.Variable._execution_engine.queue_callback(self._reduce)

    def _reduce(self) -> None:
        has_gradients, self._is_queued, self._has_gradients = self._has_gradients, False, False
        if not has_gradients or (model := self._model()) is None:  # as after autograd.grad
            return
        trained = self._trained()
        self._check_equal(trained, "trained parameters")
        flags = [(p.grad is not None, p.grad is not None and p.grad.is_sparse) for p in trained]
        counts = torch.tensor(flags, dtype=torch.int64, device="cpu")
        self._group.allreduce([counts]).wait()
        dense = []
        for parameter, (used, sparse) in zip(trained, counts.tolist(), strict=True):
            if used:
                gradient = torch.zeros_like(parameter) if parameter.grad is None else parameter.grad
                parameter.grad = gradient = gradient.to_sparse(1) if sparse else gradient
                gradient.div_(self._group.size())
                if sparse:
                    self._group.allreduce([gradient]).wait()
                else:
                    dense.append(gradient)
        _in_buckets(dense, lambda flat: self._group_for(flat).allreduce([flat]))
        self._broadcast(model.buffers())

    def _group_for(self, tensor: Tensor) -> Any:
        """NCCL if every process has its own GPU. The script may move the model there at any time."""
        if not tensor.is_cuda:
            return self._group
        if self._gpu_group is None:
            self._store.set(f"gpu/{rank()}", str(torch.cuda.get_device_properties(tensor.device).uuid))
            gpus = {bytes(self._store.get(f"gpu/{other}")) for other in range(world_size())}
            self._gpu_group = self._group
            if len(gpus) == world_size() and dist.is_nccl_available():
                options = dist.ProcessGroupNCCL.Options()
                options._timeout = _TIMEOUT
                store = dist.PrefixStore("nccl", self._store)
                self._gpu_group = dist.ProcessGroupNCCL(store, rank(), world_size(), options, tensor.device)
        return self._gpu_group

    def _check_equal(self, tensors: list[Tensor], what: str) -> None:
        digest = hash(tuple((*tensor.shape, tensor.itemsize) for tensor in tensors)) >> 1
        bounds = torch.tensor([digest, -digest], device="cpu")
        self._group.allreduce([bounds], dist.ReduceOp.MAX).wait()
        if bounds[0] != -bounds[1]:
            raise invalid(f"the processes have models with different {what}")

    def _broadcast(self, tensors: Iterable[Tensor]) -> None:
        _in_buckets(tensors, lambda flat: self._group_for(flat).broadcast([flat]))


def _in_buckets(tensors: Iterable[Tensor], collective: Callable[[Tensor], Any]) -> None:
    utilities: Any = torch._utils
    for bucket in utilities._take_tensors([tensor.data for tensor in tensors], _BUCKET_BYTES):
        flat = utilities._flatten_dense_tensors(bucket)
        collective(flat).wait()
        for tensor, result in zip(bucket, utilities._unflatten_dense_tensors(flat, bucket), strict=True):
            tensor.copy_(result)


class _Unwrapped:
    """``model.module`` of a DDP script: the model, without that attribute, so that unwrapping ends."""

    def __init__(self, model: Module) -> None:
        object.__setattr__(self, "_target", weakref.ref(model))

    def __getattribute__(self, name: str) -> Any:
        model = object.__getattribute__(self, "_target")()
        if name == "module":
            raise AttributeError(name)
        if name == "__reduce_ex__":
            return lambda protocol: (operator.getitem, ((model,), 0))
        return getattr(model, name)

    def _forward(self, name: str, /, *args: Any, **kwargs: Any) -> Any:
        return getattr(self, name)(*args, **kwargs)

    def __bool__(self) -> bool:
        return True


for _name in ("__call__", "__getitem__", "__iter__", "__len__", "__repr__", "__setattr__"):
    setattr(_Unwrapped, _name, functools.partialmethod(_Unwrapped._forward, _name))
