"""Moves storages straight from worker to worker, over all links at once."""

import contextlib
from collections import defaultdict, deque
from collections.abc import Iterator, Mapping

from .._launch.hosts import in_phase
from .cluster import Cluster, ClusterDevice, Regrouped
from .link import WorkerLink
from .storage import RemoteStorage

_ROUND_BYTES = 16 << 20  # between two workers, which both hold them until the round has ended


def hand_over(cluster: Cluster, targets: Mapping[RemoteStorage, ClusterDevice]) -> None:
    """Moves the storages that only a worker has to other workers. After a loss, the rest stays in place."""
    queues = defaultdict[tuple[WorkerLink, WorkerLink], deque[RemoteStorage]](deque)
    for storage, device in targets.items():
        giver, getter = storage.device.link, device.link
        is_only_there = storage.copy is None and storage.number and storage.size
        if (
            giver
            and getter
            and giver is not getter
            and is_only_there
            and not (giver.is_lost or getter.is_lost)
        ):
            queues[giver, getter].append(storage)
    with contextlib.suppress(Regrouped), in_phase(cluster.hosts if queues else None, "moving weights"):
        while storages := [each for queue in queues.values() for each in _next_round(queue)]:
            _run_round(cluster, {each: targets[each] for each in storages})


def _next_round(queue: deque[RemoteStorage]) -> Iterator[RemoteStorage]:
    size = 0
    while queue and size < _ROUND_BYTES:
        size += queue[0].size
        yield queue.popleft()


def _run_round(cluster: Cluster, targets: Mapping[RemoteStorage, ClusterDevice]) -> None:
    """Every worker gives before it gets, so that none waits for another."""
    regroupings, numbers = cluster.regroupings, {each: next(cluster.numbers) for each in targets}
    gives, gets = (defaultdict[WorkerLink, list[dict[str, object]]](list) for _ in range(2))
    for storage, device in targets.items():
        giver, getter, number = storage.device.link, device.link, numbers[storage]
        assert giver is not None and getter is not None
        gives[giver].append(
            {"do": "give", "storage": storage.number, "rank": getter.rank, "transfer": number}
        )
        gets[getter].append(
            {"do": "get", "storage": number, "rank": giver.rank, "device": device.index, "size": storage.size}
        )
    try:
        for link, commands in gives.items():
            for command in commands:
                link.queue(command)
            link.flush()
        for link, commands in gets.items():
            cluster.start_asking(link, *commands)
        for link in gets:
            cluster.reply(link)
        if cluster.regroupings != regroupings:  # the workers have then skipped these commands
            raise Regrouped("the workers have regrouped", code="peer-lost")
        for storage, device in targets.items():
            storage.note_handover(device, numbers.pop(storage))
    finally:
        for storage, number in numbers.items():
            if (unused := targets[storage].link) is not None:
                unused.forgotten.append(number)
