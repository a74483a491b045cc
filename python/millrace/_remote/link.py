"""The queue of commands for one worker process."""

import json
import struct
from collections import deque
from collections.abc import Mapping

from .. import _native

Command = Mapping[str, object]

_BATCH_COMMANDS = 32
_BATCH_BYTES = 1 << 20
_UNCONFIRMED_BYTES = 32 << 20

_to_json = json.JSONEncoder(separators=(",", ":"), allow_nan=False).encode


def encode_batch(
    number: int, generation: int, wants_reply: bool, commands: list[Command], payload: list[bytes]
) -> bytes:
    fields = {"number": number, "generation": generation, "reply": wants_reply, "commands": commands}
    header = _to_json(fields).encode()
    return b"".join([struct.pack("<I", len(header)), header, *payload])


class WorkerLink:
    """Sends commands in numbered batches, and keeps each until a reply shows that it has arrived.

    A regrouping drops the messages in transit, so the kept ones are then sent again. The worker runs none
    twice. ``process`` is the worker's number since the last regrouping, and ``member`` the one with which it
    has joined. ``peak_bytes`` is its peak resident memory, as of its last reply.
    """

    def __init__(self, job: _native.Job, process: int, member: int, name: str) -> None:
        self.process, self.member = process, member
        self.name, self.is_lost, self.peak_bytes = name, False, 0
        self.has_only_copies = False  # of trained tensors
        self.forgotten: deque[int] = deque()  # numbers to free; finalizers append to it at any time
        self._job, self._generation = job, job.generation()
        self._float32_mode: object = _native.float32_mode()  # the TF32 settings that the worker has
        self._commands: list[Command] = []
        self._payload: list[bytes] = []
        self._batches: list[tuple[int, bytes]] = []
        self._queued_bytes = self._kept_bytes = self._sent = 0
        self._last_batch = self.awaited = 0  # the second is the last that wants a reply
        self.may_have_failed = False  # whether an operator has been queued since then

    @property
    def rank(self) -> int:
        """The worker's first."""
        return self.process * _native.RANKS_PER_PROCESS

    def queue(self, command: Command, payload: bytes | None = None) -> None:
        self._queue_forgotten()
        if (mode := _native.float32_mode()) != self._float32_mode:
            self._commands.append({"do": "precision", "mode": mode})
            self._float32_mode = mode
        if payload is not None:
            command = {**command, "bytes": len(payload)}
            self._queued_bytes += len(payload)
            self._commands, self._payload = [*self._commands, command], [*self._payload, payload]
        else:
            self._commands.append(command)

    def _queue_forgotten(self) -> None:
        if self.forgotten:
            numbers = [self.forgotten.popleft() for _ in range(len(self.forgotten))]
            self._commands.append({"do": "forget", "numbers": numbers})

    @property
    def is_batch_full(self) -> bool:
        return len(self._commands) >= _BATCH_COMMANDS or self._queued_bytes >= _BATCH_BYTES

    @property
    def is_far_ahead(self) -> bool:
        """Whether to wait for a reply, so that neither side's queue grows without bound."""
        return self._kept_bytes >= _UNCONFIRMED_BYTES

    def _close_batch(self, wants_reply: bool) -> None:
        """Turns the queued commands into the next batch, which is not sent yet."""
        self._queue_forgotten()
        number = self._last_batch + 1
        batch = encode_batch(number, self._generation, wants_reply, self._commands, self._payload)
        batches = [*self._batches, (number, batch)]
        # One statement, which Ctrl-C cannot divide.
        self._commands, self._payload, self._batches, self._last_batch = [], [], batches, number
        if wants_reply:
            self.awaited, self.may_have_failed = number, False
        self._queued_bytes, self._kept_bytes = 0, self._kept_bytes + len(batch)

    def flush(self, wants_reply: bool = False) -> None:
        if wants_reply or self._commands or self.forgotten:
            self._close_batch(wants_reply)
        while self._sent < len(self._batches) and not self.is_lost:
            self._job.send(self.process, self._batches[self._sent][1])
            self._sent += 1

    def single_request(self, command: Command, wants_reply: bool = True) -> bytes:
        """Returns a batch for the caller to send, after a ``flush``. It is never sent again."""
        self._last_batch += 1
        if wants_reply:
            self.awaited = self._last_batch
        return encode_batch(self._last_batch, self._generation, wants_reply, [command], [])

    @property
    def can_repeat_request(self) -> bool:
        return any(number == self.awaited for number, _ in self._batches)

    def confirm(self) -> None:
        """Call it when the awaited batch has been answered."""
        later = [each for each in self._batches if each[0] > self.awaited]
        self._batches, self._kept_bytes, self._sent = later, 0, 0

    def lose(self) -> None:
        self.is_lost, self._commands, self._payload, self._batches = True, [], [], []

    def rejoin(self, process: int) -> None:
        self._close_batch(False)  # its programs and calls belong to the old generation
        self.process, self._generation, self._sent = process, self._job.generation(), 0
        self._float32_mode = None  # measuring a newcomer sets them in all workers
        self.flush()
