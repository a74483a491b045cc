"""The devices that a script may use, and its connections to the workers that own them."""

import atexit
import builtins
import contextlib
import itertools
import json
import math
import os
import statistics
import threading
import weakref
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import torch
from torch import Tensor

from .. import _native
from .._errors import Error, is_process_loss, warn
from .._hosts import StartedHosts, start
from .._script_memory import ProcessMemory
from .._signals import on_stop_signal
from .link import Command, WorkerLink

_SIGNAL_S = 0.2  # between the moments at which a wait lets Python handle Ctrl-C
_NOISE = 1.5  # the factor within which measured links count as equal
_WHILE_ALIVE_S = 24 * 3600  # heartbeats end the wait for a worker that is lost


@dataclass(eq=False)
class Site:
    """One device. ``link`` is None in the script's own process, and ``index`` counts within the process."""

    name: str
    device: torch.device
    index: int
    threads: int
    memory_bytes: float
    flops_per_s: float
    link: WorkerLink | None
    half_flops_per_s: dict[torch.dtype, float] = field(default_factory=dict)  # measured only beside a GPU
    capability: tuple[int, ...] = ()
    process: ProcessMemory = field(default_factory=ProcessMemory)  # what a CPU holds beside a plan's tensors

    def speed_in(self, dtype: torch.dtype) -> float:
        return self.half_flops_per_s.get(dtype, self.flops_per_s)

    @property
    def rank(self) -> int:
        return (self.link.process if self.link else 0) * _native.RANKS_PER_PROCESS + self.index

    @property
    def is_lost(self) -> bool:
        return self.link is not None and self.link.is_lost


Group = tuple[Site, ...]  # the replicas of a stage


class Reply(NamedTuple):
    answers: list[Any]
    payload: Tensor


class Regrouped(Error):
    """Something was lost when the workers regrouped after a failure. Computing it again may succeed."""


class Fleet:
    """Hold ``lock`` while using it. It ends its workers when it is closed or dropped.

    ``epoch`` counts the events after which calls need new plans. ``current`` is the site of the weights that
    were used last. ``gpus`` are those of the script's process, which has either these or its CPU as sites.
    """

    _MEASURES = True  # the speeds of the devices and links

    def __init__(
        self, hosts: StartedHosts | None, devices: Sequence[str], config: str, timeout_s: float | None
    ) -> None:
        try:
            self.job = _native.Job(hosts.place if hosts else None, list(devices), config, self._MEASURES)
        except BaseException as error:
            explained = hosts.explain(error) if hosts and isinstance(error, Error) else error
            if hosts:
                hosts.stop()
            raise explained from None
        names, hardware = hosts.names if hosts else [""], json.loads(self.job.hardware())
        self.links = [WorkerLink(self.job, process, names[process]) for process in range(1, len(names))]
        self.sites = [_site(each, names, self.links) for each in hardware["devices"]]
        self.home = self.current = self.sites[0]
        self.gpus = [site.device for site in self.sites if not site.link and site.device.type != "cpu"]
        self._ring: list[dict[str, float]] = _without_noise(hardware["links"])
        self.lock, self.numbers, self.epoch = threading.RLock(), itertools.count(1), 0
        self.regroupings = 0
        self.queued_work = Counter[WorkerLink | None]()  # the additions of each process's accumulator, so far
        self.fetched_bytes = 0  # of all tensors that the script has read from its workers
        self._timeout_s, self._pid = timeout_s or _WHILE_ALIVE_S, os.getpid()
        self.close = weakref.finalize(self, _dismiss, self.job, self.links, hosts, self._pid)
        atexit.register(self.close)  # before the hosts' own handler, which would kill the workers
        for host, notes in zip(names, hardware["notes"], strict=True):
            for note in notes:
                warn(f"millrace: {host} {note}")

    @property
    def live_sites(self) -> list[Site]:
        return [site for site in self.sites if not site.is_lost]

    def link_between(self, one: Site, other: Site) -> dict[str, float] | None:
        """Returns the measured link, or else that of the slower end. None within a process."""
        first, second = (site.link.first_process if site.link else 0 for site in (one, other))
        if first == second:
            return None
        for sender, receiver in ((first, second), (second, first)):
            if (sender + 1) % len(self._ring) == receiver:
                return self._ring[sender]
        # A link is as slow as its slower end, so a host is as fast as the better of its two links.
        ends = (max(self._ring[process - 1], self._ring[process], key=_rate) for process in (first, second))
        return min(ends, key=_rate)

    def send(self, link: WorkerLink, command: Command, payload: bytes | None = None) -> None:
        """Queues a command that has no answer."""
        self._check_usable()
        link.queue(command, payload)
        if link.is_batch_full:
            link.flush()
            if link.is_far_ahead:
                with contextlib.suppress(Regrouped):  # whoever reads a result finds that it is lost
                    self.ask(link)

    def ask(self, link: WorkerLink, *commands: Command) -> Reply:
        """Returns the commands' answers, once the worker has run all that is queued."""
        self.start_asking(link, *commands)
        return self.reply(link)

    def start_asking(self, link: WorkerLink, *commands: Command) -> None:
        self._check_usable()
        for command in commands:
            link.queue(command)
        link.flush(wants_reply=True)

    def reply(self, link: WorkerLink) -> Reply:
        """Waits for the reply to the last batch. Raises a command's error, or ``Regrouped``."""
        # Counts its waits and not the clock, so that a pause of the script is no timeout.
        for _ in range(math.ceil(self._timeout_s / _SIGNAL_S)):
            try:
                message = None if link.is_lost else self.job.receive(link.process, _SIGNAL_S)
            except Error as error:
                failure, message = self.regroup(error), None
                if not (isinstance(failure, Regrouped) and link.can_repeat_request):
                    raise failure from None
            if link.is_lost:
                raise Regrouped(f"{link.name} was lost", code="peer-lost")
            if message is None:
                continue
            header = json.loads(message[0])
            is_awaited = header["number"] == link.awaited
            if is_awaited:
                link.confirm()
            if not is_awaited or "error" in header:  # as after Ctrl-C, nobody takes its results
                link.forgotten.extend(_new_storages(header["answers"]))
            if "error" in header:
                raise _worker_error(link, header["error"])
            if is_awaited:
                return Reply(header["answers"], message[1])
        text = f"{link.name} has not answered for {self._timeout_s:.0f} s"
        raise Error(text, code="timeout", key="parallel.timeout_s")

    def notice_losses(self) -> None:
        """Regroups if a worker has failed since the last wait, and raises the error of a queued operator."""
        try:
            self.job.check()
        except Error as error:
            self.regroup(error)
        busy = [link for link in self.links if link.may_have_failed and not link.is_lost]
        for link in busy:
            self.start_asking(link)
        for link in busy:
            with contextlib.suppress(Regrouped):
                self.reply(link)

    @contextlib.contextmanager
    def regrouping(self) -> Iterator[None]:
        """Turns the loss of a worker into ``Regrouped``."""
        try:
            yield
        except Regrouped:
            raise
        except Error as error:
            raise self.regroup(error) from None

    def regroup(self, error: Error) -> Error:
        """Goes on with the workers that are left. Returns what to raise in place of ``error``."""
        if not is_process_loss(error):
            return error
        signals: list[BaseException] = []
        with on_stop_signal(signals.append):  # the links must get their new numbers
            failure = self._regroup(error)
        if signals:
            raise signals[0]
        return failure

    def _regroup(self, error: Error) -> Error:
        lost, cause = self.job.regroup()
        newly_lost = [link for link in self.links if link.first_process in lost and not link.is_lost]
        for link in newly_lost:
            link.is_lost = True
        for process, link in enumerate((link for link in self.links if not link.is_lost), 1):
            link.rejoin(process)
        self.epoch, self.regroupings = self.epoch + 1, self.regroupings + 1
        self.current = self.home
        if not newly_lost:
            return Regrouped(error.message, code=error.code)
        names = " and ".join(link.name for link in newly_lost)
        warn(f"millrace: lost the worker on {names} ({cause}); its layers go to the other hosts")
        return Regrouped(f"lost the worker on {names}", code="peer-lost")

    def _check_usable(self) -> None:
        if os.getpid() != self._pid:
            raise Error("a forked process cannot use tensors that a worker holds", code="unsupported")
        if not self.close.alive:
            raise Error("the workers that held this tensor have ended", code="peer-lost")


class LocalFleet(Fleet):
    """Worker processes on this host that share the script's memory. It does not go on after a loss."""

    _MEASURES = False

    def __init__(self, processes: int, config: str, timeout_s: float | None) -> None:
        super().__init__(start(["localhost devices=cpu"] * processes), ["cpu"], config, timeout_s)

    def regroup(self, error: Error) -> Error:
        return error


def _rate(link: dict[str, float]) -> float:
    return link["bandwidth_bytes_per_s"]


def _without_noise(links: list[dict[str, float]]) -> list[dict[str, float]]:
    """Replaces the links whose rate is near the median by one typical link."""
    if not links:
        return links
    typical = {key: statistics.median(link[key] for link in links) for key in links[0]}
    return [typical if 1 / _NOISE < _rate(link) / _rate(typical) < _NOISE else link for link in links]


def _site(fields: dict[str, Any], names: list[str], links: list[WorkerLink]) -> Site:
    process, device = fields["process"], torch.device(fields["name"])
    host = names[process] + (f" (process {process})" if names.count(names[process]) > 1 else "")
    name = host if device.type == "cpu" and host else f"{host} {device}".strip()
    link = links[process - 1] if process else None
    if link is not None:
        link.name = host
    speeds = {getattr(torch, dtype): speed for dtype, speed in fields["flops_per_s"].items()}
    sizes = fields["index"], fields["threads"], fields["memory_bytes"], speeds.pop(torch.float32)
    site = Site(name, device, *sizes, link, speeds, tuple(fields["capability"]))
    if device.type == "cpu":
        site.process = ProcessMemory(fields["anonymous_bytes"], fields["library_bytes"]).with_kernels()
    return site


def _new_storages(answer: object) -> list[int]:
    if isinstance(answer, dict):
        answer = list(answer.values())
    if not isinstance(answer, list):
        return []
    if len(answer) > 1 and isinstance(answer[0], int) and isinstance(answer[1], str):
        return answer[:1]
    return [number for item in answer for number in _new_storages(item)]


def _worker_error(link: WorkerLink, fields: dict[str, str]) -> Exception:
    if fields.get("exception") in ("IndexError", "ValueError", "RuntimeError"):
        kind: type[Exception] = getattr(builtins, fields["exception"])
        return kind(f"{fields['message']} (in an earlier operator on {link.name})")
    return Error(f"{link.name}: {fields['message']}", code=fields["code"])


def _dismiss(job: _native.Job, links: list[WorkerLink], hosts: StartedHosts | None, pid: int) -> None:
    if os.getpid() != pid:
        return
    try:
        for link in (link for link in links if not link.is_lost):
            link.queue({"do": "exit"})
            link.flush()
        job.leave()
    except Error:
        pass  # a worker has failed, and nothing is needed from it any more
    finally:
        if hosts is not None:
            hosts.stop()
