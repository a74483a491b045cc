"""The devices that a script may use, and its connections to the workers that own them."""

import atexit
import builtins
import contextlib
import functools
import itertools
import json
import math
import os
import statistics
import threading
import time
import weakref
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import torch
from torch import Tensor

from .. import _native
from .._errors import Error, is_process_loss, warn
from .._launch.hosts import Meeting, StartedHosts, in_phase, start
from .._script.memory import ProcessMemory
from .._system.signals import on_stop_signal
from .link import Command, WorkerLink

_SIGNAL_S = 0.2  # between the moments at which a wait lets Python handle Ctrl-C
_NOISE = 1.5  # the factor within which measured links count as equal
_ABANDONED_WAIT_S = 5  # how long to wait for a silent worker that the supervisor has given up
_HEARTBEAT_MARGIN_S = 2  # so that a silent worker counts as lost, and not as slow
_WHILE_ALIVE_S = 24 * 3600  # heartbeats end the wait for a worker that is lost


@dataclass(eq=False)
class ClusterDevice:
    """One device. ``link`` is None in the script's own process, and ``index`` counts within the process."""

    name: str
    torch_device: torch.device
    index: int
    threads: int
    memory_bytes: float
    flops_per_s: float
    link: WorkerLink | None
    half_flops_per_s: dict[torch.dtype, float] = field(default_factory=dict)  # measured only beside a GPU
    capability: tuple[int, ...] = ()
    process: ProcessMemory = field(default_factory=ProcessMemory)  # what a CPU holds beside a plan's tensors
    gpu_links: Sequence["Link"] = ()  # to the process's earlier devices, if they were measured
    shared_machine: tuple[int, float] | None = None  # its number, and the share of its devices' summed speeds

    def speed_in(self, dtype: torch.dtype) -> float:
        return self.half_flops_per_s.get(dtype, self.flops_per_s)

    @property
    def rank(self) -> int:
        return (self.link.process if self.link else 0) * _native.RANKS_PER_PROCESS + self.index

    @property
    def member(self) -> int:
        return self.link.member if self.link else 0

    @property
    def is_lost(self) -> bool:
        return self.link is not None and self.link.is_lost


Group = tuple[ClusterDevice, ...]  # the replicas of a stage
Link = dict[str, float]


class Reply(NamedTuple):
    answers: list[Any]
    payload: Tensor


class Regrouped(Error):
    """Something was lost when the workers regrouped after a failure. Computing it again may succeed."""


class Cluster:
    """Hold ``lock`` while using it. It ends its workers when it is closed or dropped.

    ``epoch`` counts the events after which calls need new plans. ``current`` is the device of the weights
    that were used last. ``devices`` has the lost ones too, until another worker joins.
    ``gpus`` are those of the script's process, which has either these or its CPU as devices.
    While it ``guesses_speeds``, the workers measure theirs, and the script converts its model.
    ``joining_s`` is the time that it took to meet and measure them.
    """

    joins_of_slices = 0  # how often a storage has passed through the script, to or from its slices
    _MEASURES = True  # the speeds of the devices and links

    def __init__(
        self, hosts: StartedHosts | None, devices: Sequence[str], config: str, timeout_s: float | None
    ) -> None:
        start_s = time.monotonic()
        try:
            with in_phase(hosts, "measuring the hosts and their links"):
                place = hosts.first.place if hosts else None
                self.job = _native.Job(place, list(devices), config, self._MEASURES)
        except BaseException as error:
            explained = hosts.explain(error) if hosts and isinstance(error, Error) else error
            if hosts:
                hosts.stop()
            raise explained from None
        self.hosts, self.joining_s = hosts, time.monotonic() - start_s
        # By member: the host's name, and the supervisor's number.
        self.names, self.ids = (list(hosts.first.names), list(hosts.first.ids)) if hosts else ([""], [0])
        self.links: list[WorkerLink] = []
        self.devices: list[ClusterDevice] = []
        self._measured_links: dict[frozenset[int], Link] = {}  # by the members at their ends
        notes = self._add_measured()
        self.guesses_speeds: bool = json.loads(self.job.hardware())["guesses_speeds"]
        self.script_device = self.current = self.devices[0]
        self.gpus = [
            device.torch_device
            for device in self.devices
            if not device.link and device.torch_device.type != "cpu"
        ]
        self.lock, self.numbers, self.epoch = threading.RLock(), itertools.count(1), 0
        self.regroupings, self.prefetched = 0, set[str]()  # the checksums of the weights that were sent ahead
        self.queued_work = Counter[WorkerLink | None]()  # the additions of each process's accumulator, so far
        self._timeout_s, self._pid = timeout_s or _WHILE_ALIVE_S, os.getpid()
        self.close = weakref.finalize(self, _dismiss, self.job, self.links, hosts, self._pid)
        if hosts is not None:
            hosts.on_loss = functools.partial(_stop_waiting_for, weakref.ref(self))
        atexit.register(self.close)  # before the hosts' own handler, which would kill the workers
        for note in notes:
            warn(note)

    def _add_measured(self) -> list[str]:
        """Adds the processes that the job has measured last, if they are new. Returns their notes."""
        hardware = json.loads(self.job.hardware())
        members, known = hardware["members"], {device.member for device in self.devices[:1]}
        known |= {link.member for link in self.links}
        hosts = [self.names[member] for member in members]
        notes, devices = [], []
        for process, (member, host) in enumerate(zip(members, hosts, strict=True)):
            if member not in known:
                name = host + (f" (process {member})" if hosts.count(host) > 1 else "")
                link = WorkerLink(self.job, process, member, name) if member else None
                self.links += [link] if link else []
                devices += [
                    _device(each, name, link) for each in hardware["devices"] if each["process"] == process
                ]
                notes += [f"millrace: {host} {note}" for note in hardware["notes"][process]]
        self.devices = self.live_devices + devices if devices else self.devices
        for process, measured in enumerate(_without_noise(hardware["links"])):
            ends = frozenset((members[process], members[(process + 1) % len(members)]))
            self._measured_links.setdefault(ends, measured)
        return notes

    def settle_speeds(self) -> None:
        """Replaces guessed speeds by measured ones. Raises ``Regrouped`` if a worker is lost meanwhile."""
        if not self.guesses_speeds:
            return
        links = [link for link in self.links if not link.is_lost]
        with self.regrouping(), _deferring_signals(), in_phase(self.hosts, "measuring the hosts"):
            for link in links:
                self.send(link, {"do": "measure"})
                link.flush()
            speeds = dict(zip(self.job.members(), self.job.settle_speeds(), strict=True))
            for device in self.live_devices:
                if device.torch_device.type == "cpu":
                    own = speeds[device.member]
                    device.flops_per_s = own.flops_per_s
                    device.shared_machine = (
                        (own.machine, own.machine_share) if own.machine_share < 1 else None
                    )
            self.guesses_speeds = False

    @property
    def live_devices(self) -> list[ClusterDevice]:
        return [device for device in self.devices if not device.is_lost]

    def shared_machines(self) -> list[tuple[list[ClusterDevice], float]]:
        """Returns the live devices that slow each other, with the share of their speeds that remains."""
        groups = defaultdict(list)
        for device in self.live_devices:
            if device.shared_machine is not None:
                groups[device.shared_machine].append(device)
        return [(devices, share) for (_, share), devices in groups.items() if len(devices) > 1]

    def transfers(self, seconds: float) -> str:
        """Returns a trace of the transfers of the last so many seconds. Its ranks number the live devices."""
        links, regroupings = [link for link in self.links if not link.is_lost], self.regroupings
        for link in links:
            self.start_asking(link, {"do": "arrivals", "seconds": seconds})
        start_s, logs = time.monotonic(), [self.reply(link).payload for link in links]
        if regroupings != self.regroupings:
            raise Regrouped("the workers have regrouped", code="peer-lost")
        ranks = [rank for rank, device in enumerate(self.live_devices) if device.index == 0]
        return str(self.job.transfers(logs, seconds + time.monotonic() - start_s, ranks))

    def stop_prefetch(self) -> None:
        self.prefetched.update(self.job.stop_prefetch())

    def link_between(self, one: ClusterDevice, other: ClusterDevice) -> Link | None:
        """Returns the measured link, or else that of the slower end. None within a process."""
        if one.member == other.member:
            return None
        measured = self._measured_links.get(frozenset((one.member, other.member)))
        return measured or min(self.best_link_of(one), self.best_link_of(other), key=_rate)

    def best_link_of(self, device: ClusterDevice) -> Link:
        """A link is as slow as its slower end, so a host is as fast as the best of its measured links."""
        return max((link for ends, link in self._measured_links.items() if device.member in ends), key=_rate)

    def note_only_copies(self, link: WorkerLink, has_only_copies: bool) -> None:
        """Giving up a silent worker gains nothing while it has the only copy of a trained tensor."""
        if self.hosts is not None and link.has_only_copies != has_only_copies:
            link.has_only_copies = has_only_copies
            self.job.set_patience(link.member, self.hosts.patience_s * has_only_copies)
            workers = [self.ids[each.member] for each in self.links if each.has_only_copies]
            self.hosts.tell({"do": "only_copies", "workers": workers})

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
        for _ in range(math.ceil((self._timeout_s + _HEARTBEAT_MARGIN_S) / _SIGNAL_S)):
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
            is_awaited, link.peak_bytes = header["number"] == link.awaited, header["peak_bytes"]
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
        if not is_process_loss(error) or not self.close.alive:
            return error
        with _deferring_signals():
            lost = self._regroup()
        if not lost:
            return Regrouped(error.message, code=error.code)
        return Regrouped(f"lost the worker on {lost}", code="peer-lost")

    def _regroup(self) -> str:
        """Returns the names of the workers that are newly lost."""
        cause, members = self.job.regroup(), self.job.members()
        lost = [link for link in self.links if link.member not in members and not link.is_lost]
        for link in lost:
            link.lose()
        notes = self._add_measured()
        for process, link in enumerate((link for link in self.links if not link.is_lost), 1):
            link.rejoin(process)
        self.epoch, self.regroupings = self.epoch + 1, self.regroupings + 1
        self.current = self.script_device
        self._give_up([number for member, number in enumerate(self.ids) if member not in members])
        if names := " and ".join(link.name for link in lost):
            held_weights = any(link.has_only_copies for link in lost)
            outcome = "it held trained weights" if held_weights else "its layers go to the other hosts"
            notes.append(f"millrace: lost the worker on {names} ({cause}); {outcome}")
        for note in notes:
            warn(note)
        return names

    def _give_up(self, ids: list[int]) -> None:
        """Lets the supervisor end these workers, and start others on their hosts."""
        if self.hosts is not None and ids:
            self.hosts.tell({"do": "lost", "workers": ids})

    @property
    def has_newcomers(self) -> bool:
        return self.hosts is not None and self.hosts.has_newcomers()

    def admit_newcomers(self) -> list[str]:
        """Takes in the workers that stand by, and returns their names. Calls in flight must be repeated."""
        known, hosts = len(self.links), self.hosts
        with _deferring_signals(), in_phase(hosts, "measuring a new host"):
            if hosts is not None and (meeting := hosts.take_newcomers()) is not None:
                self._admit(hosts, meeting)
        return [link.name for link in self.links[known:]]

    def _admit(self, hosts: StartedHosts, meeting: Meeting) -> None:
        try:
            self.job.admit(meeting.place)
        except Error as error:
            self._give_up(meeting.ids[1:])
            warn(f"millrace: {' and '.join(meeting.names[1:])} cannot join: {hosts.explain(error).message}")
            return
        newcomers = dict(enumerate(meeting.names[1:], len(self.names)))
        self.names, self.ids = self.names + meeting.names[1:], self.ids + meeting.ids[1:]
        self._regroup()
        if failed := [name for member, name in newcomers.items() if member not in self.job.members()]:
            warn(
                f"millrace: {' and '.join(failed)} cannot join: it was lost, or another host cannot reach it"
            )

    def _check_usable(self) -> None:
        if os.getpid() != self._pid:
            raise Error("a forked process cannot use tensors that a worker holds", code="unsupported")
        if not self.close.alive:
            raise Error("the workers that held this tensor have ended", code="peer-lost")


class LocalCluster(Cluster):
    """Worker processes on this host that share the script's memory. It does not go on after a loss."""

    _MEASURES = False

    def __init__(self, processes: int, config: str, timeout_s: float | None) -> None:
        super().__init__(start(["localhost devices=cpu"] * processes, timeout_s), ["cpu"], config, timeout_s)

    def regroup(self, error: Error) -> Error:
        return error


@contextlib.contextmanager
def _deferring_signals() -> Iterator[None]:
    """Raises Ctrl-C only after the block, in which the links get their new numbers."""
    signals: list[BaseException] = []
    with on_stop_signal(signals.append):
        yield
    if signals:
        raise signals[0]


def _rate(link: Link) -> float:
    return link["bandwidth_bytes_per_s"]


def _without_noise(links: list[Link]) -> list[Link]:
    """Replaces the links whose rate is near the median by one typical link."""
    if not links:
        return links
    typical = {key: statistics.median(link[key] for link in links) for key in links[0]}
    return [typical if 1 / _NOISE < _rate(link) / _rate(typical) < _NOISE else link for link in links]


def _device(fields: dict[str, Any], host: str, link: WorkerLink | None) -> ClusterDevice:
    torch_device = torch.device(fields["name"])
    name = host if torch_device.type == "cpu" and host else f"{host} {torch_device}".strip()
    speeds = {getattr(torch, dtype): speed for dtype, speed in fields["flops_per_s"].items()}
    sizes = fields["index"], fields["threads"], fields["memory_bytes"], speeds.pop(torch.float32)
    device = ClusterDevice(
        name, torch_device, *sizes, link, speeds, tuple(fields["capability"]), gpu_links=fields["links"]
    )
    if torch_device.type == "cpu":
        device.process = ProcessMemory(fields["anonymous_bytes"], fields["library_bytes"]).with_kernels()
    return device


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


def _stop_waiting_for(reference: "weakref.ref[Cluster]", worker: int) -> None:
    """Ends the wait for a silent worker that cannot return, as after the loss of its ssh connection."""
    if (cluster := reference()) is not None and cluster.close.alive:
        for link in list(cluster.links):
            if cluster.ids[link.member] == worker and not link.is_lost:
                cluster.job.set_patience(link.member, _ABANDONED_WAIT_S)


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
