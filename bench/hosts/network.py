"""Hosts on one machine. Each has its own network namespace, name, shared memory, folder, cache and core."""

import itertools
import os
import secrets
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from speed.link import ADDRESSES, sent_bytes
from speed.resident import Launch, ResidentJob, socket_in

from .limits import CpuQuota, Limits

_PREPARE = 'hostname "$0" && mount -t tmpfs none /dev/shm && exec "$@"'


class Network:
    """If there are more hosts than cores, they share the cores evenly."""

    def __init__(self, spaces: list[str], folder: Path) -> None:
        self.spaces, self.folder = spaces, folder
        self._cores, self._ports = sorted(os.sched_getaffinity(0)), itertools.count(29500)

    def folder_of(self, host: int) -> Path:
        (folder := self.folder / f"host{host}").mkdir(exist_ok=True)
        return folder

    def _on(self, host: int, command: list[str], limits: Limits | CpuQuota | None = None) -> list[str]:
        words = ["ip", "netns", "exec", self.spaces[host]]
        if limits:  # ip would hide /sys/fs/cgroup
            words = limits.command(["nsenter", f"--net=/run/netns/{self.spaces[host]}"])
        words += ["unshare", "--uts", "--ipc", "--mount", "sh", "-c", _PREPARE, f"host{host}"]
        if isinstance(limits, CpuQuota):  # it may use its share on any core
            return [*words, *command]
        return [*words, "taskset", "--cpu-list", str(self._cores[host % len(self._cores)]), *command]

    def job(
        self,
        hosts: int,
        is_millrace: bool,
        limits: Sequence[Limits | CpuQuota] = (),
        module: str = "hosts.scripts",
        on_every_host: bool = False,
    ) -> ResidentJob:
        """PyTorch runs the module on every host, with tcmalloc. Millrace by default runs it only once."""
        runs_once = is_millrace and not on_every_host
        folder = Path(tempfile.mkdtemp(dir=self.folder))
        launcher = ["-m", "millrace", "run"] if runs_once and hosts > 1 else []
        command = [sys.executable, *launcher, "-m", module, socket_in(folder)]
        world = {"WORLD_SIZE": str(hosts), "LOCAL_RANK": "0", "LOCAL_WORLD_SIZE": "1"}
        world |= {"MASTER_ADDR": ADDRESSES[0], "MASTER_PORT": str(next(self._ports))}
        world |= {"MILLRACE_SECRET": secrets.token_hex(32)}
        launches = []
        for host in range(hosts):
            own = self.folder_of(host)
            variables = {"MILLRACE_CACHE": str(own / "cache"), "TMPDIR": str(own), "PYTHONUNBUFFERED": "1"}
            variables |= world | {"RANK": str(host)} if hosts > 1 else {}
            launches.append(Launch(self._on(host, command, limits[host] if limits else None), own, variables))
        return ResidentJob(launches, 1 if runs_once else hosts, folder, tcmalloc=not is_millrace)

    @contextmanager
    def at_half_speed(self, host: int) -> Iterator[None]:
        """Keeps another process busy on the host's core."""
        with subprocess.Popen(self._on(host, ["sh", "-c", "while :; do :; done"])) as busy:
            try:
                yield
            finally:
                busy.kill()

    def processes(self, host: int) -> list[int]:
        text = subprocess.check_output(["ip", "netns", "pids", self.spaces[host]], timeout=30)
        return list(map(int, text.split()))

    def sent_bytes(self) -> int:
        return sum(map(sent_bytes, self.spaces))


def plan_rows(job: ResidentJob) -> str:
    """Returns the rows of Millrace's summary that name the hosts."""
    return "".join(line for line in job.log().splitlines(True) if line.split()[:1] == ["host"])
