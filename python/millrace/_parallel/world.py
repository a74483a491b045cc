"""Finds the other processes of a data-parallel script, and connects to them."""

import contextlib
import datetime
import hmac
import os
import secrets
import time
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import torch
import torch.distributed
from torch import Tensor
from torch.distributed import ProcessGroup

from .. import _native, _torch
from .._errors import Error, invalid, warn
from .._script.devices import device_among

dist: Any = torch.distributed

TIMEOUT = datetime.timedelta(minutes=30)  # PyTorch's: one process may evaluate or save in between
_REFUSAL_TIMEOUT = datetime.timedelta(seconds=10)
_POLL_S = 0.01
_BROADCAST_BYTES = 25 << 20


def _launcher() -> tuple[str, int, int]:
    """Returns the launcher's name, this process's index and their number. Bad variables mean no launcher."""
    try:
        return _native.find_launcher()
    except Error:
        return "", 0, 1


def rank() -> int:
    return int(dist.get_rank()) if dist.is_initialized() else _launcher()[1]


def size() -> int:
    """The number of processes that average their gradients; 0 without a process group or torchrun."""
    if dist.is_initialized():
        return int(dist.get_world_size())
    name, _, processes = _launcher()
    return processes if name == "torchrun" else 0


def processes_on_host() -> int:
    """Returns how many of a launcher's processes may share this host."""
    return max(1, int(os.environ.get("LOCAL_WORLD_SIZE", max(size(), _launcher()[2]))))


def warn_if_unconnected() -> None:
    """Warns if a launcher's processes each train alone. That may be intended, as in a parameter search."""
    name, _, processes = _launcher()
    if processes > 1 and not size():
        launcher = {"slurm": "srun", "": "a launcher"}.get(name, name)
        warn(
            f"millrace: {launcher} started {processes} processes, but each trains alone; to average their "
            "gradients, call torch.distributed.init_process_group before parallelize, or use torchrun"
        )


class Group:
    """One model's connection to all processes. Making it and calling its methods are collective.

    It is separate from the default process group, which the script may make before, afterwards or never.
    ``num_gpus`` are those among which this process divides the model, if any.
    """

    def __init__(self, num_gpus: int = 0) -> None:
        self.rank, self.size, self._num_gpus = rank(), size(), num_gpus
        if dist.is_initialized():
            store = _torch.get_default_store()
        else:
            store, _, _ = next(dist.rendezvous("env://", timeout=TIMEOUT))
        self._store = dist.PrefixStore(agree_on_prefix(store, self.rank, self.size), store)
        self._check_secret(os.environ.get("MILLRACE_SECRET", ""))
        self.core_ids = self._gather("cores", _native.usable_cores_id())
        self.gloo = self._connect("gloo")
        self._for_gpus: ProcessGroup | None = None
        self._default_substitute = None if dist.is_initialized() else self._connect("script")

    def for_script(self) -> ProcessGroup:
        """The process group for the script's own collectives, such as those of a communication hook."""
        return dist.group.WORLD if dist.is_initialized() else self._default_substitute or self.gloo

    def for_tensors(self, tensors: Sequence[Tensor]) -> ProcessGroup:
        """The process group that suits their devices: NCCL if every process has one GPU of its own."""
        device = device_among(tensors)
        if device.type != "cuda" or self._num_gpus > 1:
            return self.gloo
        # Two NCCL communicators that work at once can deadlock, as with SyncBatchNorm's in a backward pass.
        has_default = dist.is_initialized() and "cuda:nccl" in dist.get_backend_config()
        if has_default and all(tensor.is_cuda for tensor in tensors):
            return self.for_script()
        if self._for_gpus is None:
            gpus = self._gather("gpu", str(torch.cuda.get_device_properties(device).uuid))
            has_own_gpus = len(set(gpus)) == self.size and dist.is_nccl_available()
            self._for_gpus = self._connect("nccl", device) if has_own_gpus else self.gloo
        return self._for_gpus

    def maximum(self, values: Sequence[int]) -> list[int]:
        """Returns the maximum of each value over all processes."""
        tensor = torch.tensor(values, dtype=torch.int64, device="cpu")
        dist.all_reduce(tensor, dist.ReduceOp.MAX, self.gloo)
        return tensor.tolist()

    def start_maximum(self, values: Sequence[int]) -> Callable[[], list[int]]:
        """Starts ``maximum`` in the background. Returns a function that waits for its result."""
        tensor = torch.tensor(values, dtype=torch.int64, device="cpu")
        work = dist.all_reduce(tensor, dist.ReduceOp.MAX, self.gloo, async_op=True)

        def wait() -> list[int]:
            work.wait()
            return tensor.tolist()

        return wait

    def of_first(self, values: list[int]) -> list[int]:
        """Returns process 0's values, none of which is negative. Raises unless all have equally many GPUs."""
        most, negated_least = self.maximum([self._num_gpus, -self._num_gpus])
        if most != -negated_least:
            raise invalid(f"every process needs equally many devices, found {-negated_least} and {most}")
        return self.maximum([0] * len(values) if self.rank else values)

    def text_of_first(self, topic: str, text: str) -> str:
        """Returns process 0's text. Each topic serves once."""
        return self._gather(topic, text)[0]

    def check_equal(self, tensors: Iterable[tuple[int, Tensor]], what: str) -> None:
        """Raises in every process unless all have tensors of the same sizes at the same positions."""
        digest = hash(tuple((position, *each.shape, each.itemsize) for position, each in tensors)) >> 1
        highest, negated_lowest = self.maximum([digest, -digest])
        if highest != -negated_lowest:
            raise invalid(f"the processes have models with different {what}")

    def broadcast(self, tensors: Sequence[Tensor], source: int) -> None:
        """Overwrites the tensors unseen by autograd, so that a pending backward pass stays possible."""
        if tensors:
            values = [tensor.data for tensor in tensors]
            _torch.broadcast_coalesced(self.for_tensors(tensors), values, _BROADCAST_BYTES, source)

    def _check_secret(self, secret: str) -> None:
        """Raises in every process unless all prove the same secret, or none has one."""
        nonces = self._gather("nonce", secrets.token_hex(16) if secret else "")
        if not any(nonces):
            return

        def proof(process: int) -> str:
            statement = f"millrace replica {process} {' '.join(nonces)}"
            return hmac.new(os.fsencode(secret), statement.encode(), "sha256").hexdigest()

        proofs = self._gather("proof", proof(self.rank))
        others = [i for i, each in enumerate(proofs) if not hmac.compare_digest(each, proof(i))]
        if others:
            # Process 0 may serve the store, which the others still need for their own verdicts.
            self._store.set(f"refused/{self.rank}", "")
            with contextlib.suppress(dist.DistError):
                if self.rank == 0:
                    self._store.wait([f"refused/{other}" for other in range(self.size)], _REFUSAL_TIMEOUT)
            raise invalid(
                f"process {others[0]} has another secret than process {self.rank}; give all processes the "
                "same MILLRACE_SECRET"
            )

    def _gather(self, name: str, value: str) -> list[str]:
        keys = [f"{name}/{other}" for other in range(self.size)]
        self._store.set(keys[self.rank], value)
        self._store.wait(keys, TIMEOUT)
        return [self._store.get(key).decode() for key in keys]

    def _connect(self, name: str, gpu: torch.device | None = None) -> ProcessGroup:
        """Makes a process group on Gloo. With ``gpu``, NCCL serves the tensors there."""
        store, kinds = dist.PrefixStore(name, self._store), dist.ProcessGroup.BackendType
        group: ProcessGroup = dist.ProcessGroup(store, self.rank, self.size)
        kind = kinds.GLOO
        backend = dist.ProcessGroupGloo(dist.PrefixStore("cpu", store), self.rank, self.size, TIMEOUT)
        _torch.set_default_backend(group, kind)
        _torch.register_backend(group, torch.device("cpu"), kind, backend)
        if gpu is not None:
            options = dist.ProcessGroupNCCL.Options()
            setattr(options, _torch.NCCL_TIMEOUT, TIMEOUT)
            kind, backend = kinds.NCCL, dist.ProcessGroupNCCL(store, self.rank, self.size, options, gpu)
        _torch.register_backend(group, torch.device("cuda"), kind, backend)
        return group


def agree_on_prefix(store: Any, rank: int, size: int) -> str:
    """Returns the same unused key prefix in every process.

    The store may hold the keys of earlier attempts, and the processes have no common count of those, because
    each elastic agent counts only its own restarts. So every process asks under a random name, and process 0
    answers each name that it finds until the asker confirms.
    """
    name = f"millrace/{secrets.token_hex(8)}"
    if rank:
        store.set(f"millrace/asking/{rank}", name)
        store.wait([name], TIMEOUT)
        prefix: str = store.get(name).decode()
        store.set(f"{prefix}/confirmed/{rank}", "")
        return prefix

    def has_confirmed(other: int) -> bool:
        key = f"millrace/asking/{other}"
        # Read first: after it has confirmed, a process may already be asking for its next model.
        asker = store.get(key).decode() if store.check([key]) else None
        if store.check([f"{name}/confirmed/{other}"]):
            return True
        if asker is not None:
            store.set(asker, name)
        return False

    missing, deadline = list(range(1, size)), time.monotonic() + TIMEOUT.total_seconds()
    while missing := [other for other in missing if not has_confirmed(other)]:
        if time.monotonic() > deadline:
            raise Error(f"process {missing[0]} has not called parallelize within {TIMEOUT}", code="timeout")
        time.sleep(_POLL_S)
    return name
