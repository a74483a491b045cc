"""The other local processes of a parallelized model. They repeat this one's native calls on their ranks."""

import time
from collections import deque
from multiprocessing.connection import Connection
from typing import Any

from .. import _native
from .._errors import Error
from .._processes import LocalProcesses, messages
from .shared_memory import Segment, SharedWeights, pack, unpack

_START_S = 300  # importing PyTorch on a busy machine


class Followers:
    """They keep programs and calls by number, until that number appears in ``dropped``."""

    def __init__(self, processes: int, weights: SharedWeights, timeout_s: float) -> None:
        self.dropped: deque[int] = deque()
        self._weights, self._timeout_s = weights, timeout_s
        self._processes = LocalProcesses(processes, main=f"{__name__}:follow")
        self._outbox, self._inboxes = Segment(), [Segment() for _ in range(1, processes)]
        self._sent_at = 0.0

    def join(self, config: str) -> _native.Runner:
        self._receive(_START_S)
        places = map(self._processes.place, range(1, 1 + len(self._inboxes)))
        for connection, place, inbox in zip(self._processes.connections, places, self._inboxes, strict=True):
            connection.send(
                ("join", (config, place, self._weights.segment.path, self._outbox.path, inbox.path))
            )
        return _native.Runner(config, self._processes.place(0))

    def send(self, method: str, *arguments: Any) -> None:
        dropped = [self.dropped.popleft() for _ in range(len(self.dropped))]
        self._processes.send(method, dropped, pack(arguments, self._outbox, self._weights.offsets))
        self._sent_at = time.monotonic()

    def replies(self) -> list[Any]:
        """A result or an ``Error`` from each. They get the timeout, plus this process's own time."""
        found = self._receive(self._timeout_s + time.monotonic() - self._sent_at)
        pairs = zip(found, self._inboxes, strict=True)
        return [unpack(data, inbox, self._weights.segment, copies=False) for data, inbox in pairs]

    def _receive(self, seconds: float) -> list[bytes]:
        found = []
        for process, connection in enumerate(self._processes.connections, 1):
            try:
                if not connection.poll(seconds):
                    message = f"process {process} has not answered for {seconds:.0f} s"
                    raise Error(message, code="timeout", key="parallel.timeout_s")
                found.append(connection.recv_bytes())
            except (EOFError, OSError) as error:
                raise Error(f"process {process} has ended", code="peer-lost") from error
        return found

    def stop(self) -> None:
        self._processes.stop()


def follow(connection: Connection) -> None:
    connection.send_bytes(b"ready")
    requests = messages(connection)
    _, (config, place, *paths) = next(requests)
    weights, inbox, outbox = map(Segment, paths)
    runner = _native.Runner(config, place)
    kept: dict[int, Any] = {}

    def load(number: int, *arguments: Any) -> None:
        kept[number] = runner.load(*arguments)

    def run(number: int, start: Any, phase: _native.Phase, gradients: Any) -> Any:
        if start is not None:
            kept[number] = _native.Call(kept[start[0]], *start[1:])
        return runner.run(kept[number], phase, gradients)

    def answer(method: Any, data: bytes) -> Any:
        try:
            return method(*unpack(data, inbox, weights, copies=True))
        except Error as error:
            return error

    for name, (dropped, data) in requests:
        for number in dropped:
            kept.pop(number, None)
        connection.send_bytes(pack(answer(load if name == "load" else run, data), outbox, {}))
