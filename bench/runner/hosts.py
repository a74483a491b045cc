"""Starts the processes of a run on the hosts that network namespaces imitate, or on this machine."""

import itertools
import os
import secrets
import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path

from .limits import CpuQuota, Limits
from .links import ADDRESSES, DEVICE, SUBNET, link_bytes, linked_namespaces
from .resident import Launch, ResidentJob, socket_in

_PREPARE = 'hostname "$0" && mount -t tmpfs none /dev/shm && exec "$@"'
_PORTS = itertools.count(29500)  # in namespaces, where no other program listens
_SCRIPTS = "hosts.scripts"  # the module that a job runs by default


def _inside(space: str, command: list[str]) -> list[str]:
    return ["ip", "netns", "exec", space, *command]


def _free_port() -> int:
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        return int(listener.getsockname()[1])


def _rank_variables(processes: int, spaces: Sequence[str]) -> list[dict[str, str]]:
    """Returns what a launcher tells each process. A single one needs nothing."""
    if processes == 1:
        return [{}]
    shared = {
        "WORLD_SIZE": str(processes),
        "MASTER_ADDR": ADDRESSES[0] if spaces else "127.0.0.1",
        "MASTER_PORT": str(next(_PORTS) if spaces else _free_port()),
        "MILLRACE_SECRET": secrets.token_hex(32),
        "GLOO_SOCKET_IFNAME": DEVICE if spaces else "lo",
    }
    return [
        shared | {"RANK": str(rank), "LOCAL_RANK": str(spaces[:rank].count(spaces[rank]) if spaces else rank)}
        for rank in range(processes)
    ]


def rank_launches(command: list[str], processes: int, spaces: Sequence[str] = ()) -> list[Launch]:
    """Runs a command once per rank. ``spaces`` has each rank's namespace, if they are on several hosts."""
    return [
        Launch(_inside(spaces[rank], command) if spaces else command, variables)
        for rank, variables in enumerate(_rank_variables(processes, spaces))
    ]


def mpirun_launch(command: list[str], spaces: list[str], folder: Path) -> Launch:
    """Runs a command on two hosts. A script in ``folder`` stands for ssh, and enters the second namespace."""
    agent, enter = folder / "agent", " ".join(_inside(spaces[1], ["unshare", "--uts"]))
    agent.write_text(f'#!/bin/bash\nshift\nexec {enter} sh -c "hostname host1; $*"\n')
    agent.chmod(0o700)
    words = ["mpirun", "--allow-run-as-root", "--bind-to", "none", "-n", "2"]
    words += ["-H", f"{ADDRESSES[0]}:1,{ADDRESSES[1]}:1"]
    settings = {"plm_rsh_agent": str(agent), "rtc_hwloc_vmhole": "none", "pml": "ob1", "btl": "tcp,self"}
    for name, value in (settings | {"btl_tcp_if_include": SUBNET, "oob_tcp_if_include": SUBNET}).items():
        words += ["--mca", name, value]
    return Launch(_inside(spaces[0], [*words, *command]), {})


def torchrun_job(module: str, spaces: list[str], folder: Path, tcmalloc: bool) -> ResidentJob:
    """Runs a module under torchrun, once in each namespace. The processes share ``folder`` and the cores."""
    variables = {"MILLRACE_CACHE": str(folder / "cache"), "MILLRACE_SECRET": secrets.token_hex(32)}
    torchrun = [sys.executable, "-m", "torch.distributed.run", f"--nnodes={len(spaces)}"]
    torchrun += [f"--master-addr={ADDRESSES[0]}", f"--master-port={next(_PORTS)}"]
    launches = []
    for node, space in enumerate(spaces):
        command = [*torchrun, f"--node-rank={node}", "-m", module, socket_in(folder)]
        launches.append(Launch(_inside(space, command), variables, folder))
    return ResidentJob(launches, len(spaces), folder, tcmalloc)


def local_job(
    scratch: Path, variables: Mapping[str, str], tcmalloc: bool = False, limits: Limits | None = None
) -> ResidentJob:
    """Runs the scripts in one process on all cores. Its cache is empty, unless ``variables`` name one."""
    folder = Path(tempfile.mkdtemp(dir=scratch))
    command = [sys.executable, "-m", _SCRIPTS, socket_in(folder)]
    defaults = {"MILLRACE_CACHE": str(folder), "OMP_NUM_THREADS": str(len(os.sched_getaffinity(0)))}
    launch = Launch(limits.command(command) if limits else command, {**defaults, **variables}, folder)
    return ResidentJob([launch], 1, folder, tcmalloc)


class Network:
    """Hosts with their own namespace, name, shared memory, folder and cache. They share the cores evenly."""

    def __init__(self, spaces: list[str], folder: Path) -> None:
        self.spaces, self.folder = spaces, folder
        self._cores = sorted(os.sched_getaffinity(0))

    def folder_of(self, host: int) -> Path:
        (folder := self.folder / f"host{host}").mkdir(exist_ok=True)
        return folder

    def _on(self, host: int, command: list[str], limits: Limits | CpuQuota | None = None) -> list[str]:
        words = _inside(self.spaces[host], [])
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
        module: str = _SCRIPTS,
        on_every_host: bool = False,
    ) -> ResidentJob:
        """PyTorch runs the module on every host, with tcmalloc. Millrace by default runs it only once."""
        runs_once = is_millrace and not on_every_host
        folder = Path(tempfile.mkdtemp(dir=self.folder))
        launcher = ["-m", "millrace", "run"] if runs_once and hosts > 1 else []
        command = [sys.executable, *launcher, "-m", module, socket_in(folder)]
        launches = []
        for host, world in enumerate(_rank_variables(hosts, self.spaces)):
            own = self.folder_of(host)
            variables = {"MILLRACE_CACHE": str(own / "cache"), "TMPDIR": str(own), "PYTHONUNBUFFERED": "1"}
            variables |= world | {"LOCAL_WORLD_SIZE": "1"} if world else {}
            launches.append(Launch(self._on(host, command, limits[host] if limits else None), variables, own))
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
        return sum(link_bytes(space, "tx") for space in self.spaces)


@contextmanager
def linked_hosts(rate: str, hosts: int) -> Iterator[Network]:
    """Yields new hosts with empty folders."""
    with linked_namespaces(rate, hosts) as spaces, tempfile.TemporaryDirectory() as folder:
        yield Network(spaces, Path(folder))


def plan_rows(job: ResidentJob) -> str:
    """Returns the rows of Millrace's summary that name the hosts."""
    return "".join(line for line in job.log().splitlines(True) if line.split()[:1] == ["host"])
