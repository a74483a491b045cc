"""Runs functions in forked processes, under a deadline, and receives their events.

Forking saves each run the seconds of importing PyTorch. The parent must never compute with PyTorch, because
a child cannot use its parent's OpenMP threads.
"""

import contextlib
import json
import multiprocessing
import os
import select
import signal
import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, NoReturn

from .memory import memory_bytes, reset_peak

Event = dict[str, Any]


class RunError(Exception):
    """A run gave no result. The message is the reason."""


def error_text(error: dict[str, str]) -> str:
    """Of the object that Millrace prints under "error" with --json."""
    return ": ".join(error[key] for key in ("key", "message") if key in error)


class Channel:
    """A child's end of the pipe. Events are JSON lines, as `millrace train --json` prints them."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor

    def send(self, event: str, **fields: Any) -> None:
        self._write({"event": event, **fields})

    def send_error(self, error: Exception) -> None:
        self._write({"error": {"message": " ".join(f"{type(error).__name__}: {error}".split())[:300]}})

    def _write(self, line: Event) -> None:
        os.write(self._descriptor, json.dumps(line).encode() + b"\n")

    def execute(self, command: list[str]) -> NoReturn:
        """Replaces this process with a program that prints events."""
        os.dup2(self._descriptor, 1)
        os.execvp(command[0], command)


Job = Callable[[Channel], None]


def _run_child(job: Job, reader: Connection, writer: Connection, log: Path | None) -> None:
    os.setpgid(0, 0)  # so that its own children, such as compilers, end with it
    reader.close()
    if log:
        with log.open("a") as file:
            os.dup2(file.fileno(), 1)
            os.dup2(file.fileno(), 2)
    channel = Channel(writer.fileno())
    try:
        job(channel)
    except Exception as error:
        channel.send_error(error)
        raise


class Processes:
    """One process per job. Their output goes to `log`, if given. Leaving the `with` block kills them."""

    def __init__(
        self, jobs: Sequence[Job], log: Path | None, timeout_s: float, start_method: str = "fork"
    ) -> None:
        self._jobs, self._log, self._timeout_s = jobs, log, timeout_s
        self._children: list[Any] = []
        self._context: Any = multiprocessing.get_context(start_method)
        self._unread = b""

    def __enter__(self) -> "Processes":
        if self._log:
            self._log.parent.mkdir(parents=True, exist_ok=True)
            self._log.write_text("")
        self._deadline = time.monotonic() + self._timeout_s
        self._reader, writer = multiprocessing.Pipe(duplex=False)
        for job in self._jobs:
            arguments = (job, self._reader, writer, self._log)
            self._children.append(self._context.Process(target=_run_child, args=arguments))
            self._children[-1].start()
        writer.close()
        return self

    def __exit__(self, kind: object, *_: object) -> None:
        for child in self._children:
            if kind is RunError:
                child.join(0.5)  # lets it write its traceback
            with contextlib.suppress(ProcessLookupError):
                os.killpg(child.pid, signal.SIGKILL)
            child.kill()
        for child in self._children:
            child.join(30)
        self._reader.close()

    def pause(self) -> None:
        self._signal(signal.SIGSTOP)

    def resume(self) -> None:
        """Drops the events from before the pause, and renews the deadline."""
        self._deadline = time.monotonic() + self._timeout_s
        while self._reader.poll():
            self._unread += self._read()
        self._unread = self._unread.rpartition(b"\n")[2]
        self._signal(signal.SIGCONT)

    def _signal(self, number: int) -> None:
        for child in self._children:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(child.pid, number)

    def events(self) -> Iterator[Event]:
        """Never ends, except with RunError: the caller stops reading when it has what it needs."""
        while True:
            while b"\n" not in self._unread:
                self._unread += self._read()
            line, self._unread = self._unread.split(b"\n", 1)
            event = json.loads(line) if line.startswith(b"{") else {}
            if error := event.get("error"):
                raise self._failure(error_text(error))
            if "event" in event:
                yield event

    def wait(self) -> None:
        """For jobs that end by themselves."""
        for child in self._children:
            child.join(max(0, self._deadline - time.monotonic()))
            if child.exitcode is None:
                raise self._late()
            if child.exitcode != 0:
                raise self._failure("a process did not end with status 0")

    def peak_bytes(self) -> list[int]:
        """Each process's peak resident memory."""
        return [self._memory_bytes(child, "status", "VmHWM") for child in self._children]

    def total_peak_bytes(self) -> int:
        """Counts shared pages, such as those of libraries, only for the first process."""
        shared = (self._memory_bytes(child, "smaps_rollup", r"Shared_\w+") for child in self._children[1:])
        return sum(self.peak_bytes()) - sum(shared)

    def reset_peaks(self) -> None:
        for child in self._children:
            try:
                reset_peak(child.pid)
            except OSError as error:
                raise self._failure(f"cannot reset a process's peak memory: {error.strerror}") from None

    def _memory_bytes(self, child: Any, file: str, key: str) -> int:
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            if found := memory_bytes(child.pid, key, file):
                return found
        raise self._failure("a process ended early")

    def _read(self) -> bytes:
        left_s = self._deadline - time.monotonic()
        if left_s <= 0 or not select.select([self._reader], [], [], left_s)[0]:
            raise self._late()
        if data := os.read(self._reader.fileno(), 1 << 16):
            return data
        for child in self._children:
            child.join(5)
        statuses = ", ".join(str(child.exitcode) for child in self._children)
        last_lines = self._log.read_text(errors="replace").strip().splitlines()[-2:] if self._log else []
        raise self._failure(f"ended with status {statuses}: {' '.join(last_lines)}")

    def _late(self) -> RunError:
        return self._failure(f"no result within {self._timeout_s:g} s; raise --timeout")

    def _failure(self, reason: str) -> RunError:
        for number, child in enumerate(self._children):
            if (child.exitcode or 0) < 0:
                reason = f"process {number} died of {signal.Signals(-child.exitcode).name}; {reason}"
        return RunError(f"{reason} (see {self._log})" if self._log else reason)


def _send_result(function: Callable[[], Any], channel: Channel) -> None:
    channel.send("result", value=function())


def call(
    function: Callable[[], Any], log: Path | None = None, timeout_s: float = 3600, start_method: str = "fork"
) -> Any:
    """Returns the function's result, which JSON must be able to hold, from a process of its own."""
    with Processes([partial(_send_result, function)], log, timeout_s, start_method) as process:
        return next(process.events())["value"]
