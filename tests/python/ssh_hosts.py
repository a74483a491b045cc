"""Hosts with a real sshd, each in its own network, name and mount namespaces. It needs root.

node1 runs the script. The others see neither Millrace nor Python, nor the libraries that only those need.
All traffic stays within the namespaces. Run as a program, this file is the relay of a slow link.
"""

import contextlib
import ctypes
import fcntl
import os
import random
import re
import select
import shutil
import signal
import socket
import struct
import subprocess
import sys
import threading
import time
from collections import deque
from pathlib import Path

import pytest

LAN, TUNNEL = "192.168.79.", "10.79.0."
ONE_WAY_S, LOSS, MTU = 0.02, 0.005, 1280
SSHD = shutil.which("sshd", path="/usr/sbin:/sbin")
HIDDEN_FILES = [
    "bin/python3*",
    "lib/*/libfmt.so*",
    "lib/*/libmetis.so*",
    "lib/*/libpng16.so*",
    "lib/*/libjpeg.so*",
]


def wait_until(condition, seconds=240, explain=str, pause_s=0.05):
    deadline = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < deadline, explain()
        time.sleep(pause_s)


class Command:
    """Runs in the background. `lines` has the time and the text of all that it has printed."""

    def __init__(self, argv, **options):
        self.lines = []
        self.process = subprocess.Popen(
            argv,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            **options,
        )
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    def _read(self):
        for line in self.process.stdout:
            self.lines.append((time.monotonic(), line))

    @property
    def text(self):
        return "".join(line for _, line in self.lines)

    def await_line(self, pattern, after=0, seconds=240):
        """Waits for a match, from the line with the index `after`."""

        def is_there():
            has_ended = not self._reader.is_alive()
            found = any(re.search(pattern, line) for _, line in self.lines[after:])
            assert found or not has_ended, f"no {pattern} in: {self.text[-3000:]}"
            return found

        wait_until(is_there, seconds, lambda: f"no {pattern} in: {self.text[-3000:]}")

    def finish(self, seconds=600):
        status = self.process.wait(seconds)
        self._reader.join(30)
        assert status == 0, self.text[-3000:]
        return self.text


class SshHosts(contextlib.ExitStack):
    def __init__(self, count, folder):
        super().__init__()
        self.numbers, self.folder, self._holders = range(1, count + 1), Path(folder).absolute(), {}

    def __enter__(self):
        if os.geteuid() or not SSHD or subprocess.run(["unshare", "--net", "true"], check=False).returncode:
            pytest.skip("needs sshd, and the right to make namespaces")
        with contextlib.ExitStack() as on_failure:
            on_failure.push(self)
            self._add_namespaces(0)  # the switch
            self.sh(0, "ip link add switch up type bridge")
            self._write_ssh_files()
            for host in self.numbers:
                self._add_host(host)
            on_failure.pop_all()
        return self

    def _add_namespaces(self, host):
        argv = ["unshare", "--net", "--uts", "--mount", "sh", "-c", "echo; exec sleep infinity"]
        holder = self._holders[host] = self.enter_context(subprocess.Popen(argv, stdout=subprocess.PIPE))
        holder.stdout.readline()
        self.callback(self._end_processes, host)

    def _end_processes(self, host):
        for _ in range(3):  # some may be starting others
            self.signal(self.processes(host), signal.SIGKILL)
        self._holders[host].kill()

    def _write_ssh_files(self):
        key = self.folder / "key"
        if not key.exists():
            subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", key], check=True)
        (self.folder / "known").write_text(f"* {key.with_suffix('.pub').read_text()}")
        options = f"-F none -i '{key}' -o UserKnownHostsFile='{self.folder}/known'"
        options += " -o ServerAliveInterval=30 -o ServerAliveCountMax=1000000"
        (self.folder / "ssh").write_text(f'#!/bin/sh\nexec ssh {options} "$@"\n')
        (self.folder / "ssh").chmod(0o755)
        names = "".join(f"{LAN}{host} node{host}\n" for host in self.numbers)
        (self.folder / "names").write_text(f"127.0.0.1 localhost\n{names}")

    def _add_host(self, host):
        self._add_namespaces(host)
        self.sh(0, f"ip link add port{host} type veth peer name eth0 netns {self._holders[host].pid}")
        self.sh(0, f"ip link set port{host} master switch up")
        self.sh(host, f"ip addr add {LAN}{host}/24 dev eth0; ip link set eth0 up; ip link set lo up")
        self.sh(host, f"hostname node{host}; mount --bind '{self.folder}/names' /etc/hosts")
        self.sh(host, "mount -t tmpfs none /dev/shm; mount -t tmpfs -o mode=755 none /run; mkdir /run/sshd")
        if host > 1:
            for file in {each.resolve() for pattern in HIDDEN_FILES for each in Path("/usr").glob(pattern)}:
                self.sh(host, f"mount --bind /dev/null '{file}'")
            for folder in (sys.prefix, Path(__file__).parents[2]):
                self.sh(host, f"mount -t tmpfs none '{folder}'")
        settings = [
            f"HostKey={self.folder}/key",
            f"AuthorizedKeysFile={self.folder}/key.pub",
            "StrictModes=no",
        ]
        settings += [f"SetEnv=MILLRACE_CACHE={self.cache(host)}"]
        self.sh(host, f"{SSHD} -f /dev/null {' '.join(f'-o {each}' for each in settings)}")
        wait_until(lambda: ":22 " in self.sh(host, "ss -ltn"))

    def add_slow_tunnel(self):
        """Joins the hosts by a second network, which is like a VPN across the Internet."""
        holders = [str(self._holders[host].pid) for host in self.numbers]
        relay = self.enter_context(
            subprocess.Popen([sys.executable, __file__, *holders], stdout=subprocess.PIPE)
        )
        self.callback(relay.kill)
        relay.stdout.readline()
        for host in self.numbers:
            self.sh(host, f"ip addr add {TUNNEL}{host}/24 dev vpn0; ip link set vpn0 mtu {MTU} up")

    def cache(self, host):
        return self.folder / f"cache{host}"

    def _inside(self, host):
        return ["nsenter", "--target", str(self._holders[host].pid), "--net", "--uts", "--mount"]

    def sh(self, host, commands):
        argv = [*self._inside(host), "sh", "-ec", commands]
        return subprocess.run(argv, check=True, stdout=subprocess.PIPE, text=True, timeout=60).stdout

    def millrace(self, *words):
        """Starts the command on node1, with measured costs."""
        environment = {name: each for name, each in os.environ.items() if name != "MILLRACE_TEST_FIXED_COSTS"}
        environment |= {"MILLRACE_SSH": str(self.folder / "ssh"), "MILLRACE_CACHE": str(self.cache(1))}
        argv = [*self._inside(1), "env", "-C", Path.cwd(), sys.executable, "-m", "millrace", *words]
        command = Command(argv, env=environment | {"OMP_NUM_THREADS": "1"})
        self.callback(command.process.kill)
        return command

    def processes(self, host, name=None):
        """Returns those in the host's network namespace, which this object has made."""
        holder = Path(f"/proc/{self._holders[host].pid}")
        own, found = (holder / "ns/net").readlink(), []
        for folder in set(Path("/proc").glob("[0-9]*")) - {holder}:
            with contextlib.suppress(OSError):
                is_named = name is None or (folder / "cmdline").read_text().split("\0")[1:2] == [name]
                if is_named and (folder / "ns/net").readlink() == own:
                    found.append(int(folder.name))
        return found

    @staticmethod
    def signal(processes, number):
        for process in processes:
            with contextlib.suppress(ProcessLookupError):
                os.kill(process, number)

    @contextlib.contextmanager
    def asleep(self, host):
        processes = self.processes(host)
        self.signal(processes, signal.SIGSTOP)
        with self.unplugged(host):
            yield
        self.signal(processes, signal.SIGCONT)

    @contextlib.contextmanager
    def unplugged(self, host):
        self.sh(0, f"ip link set port{host} nomaster")
        yield
        self.sh(0, f"ip link set port{host} master switch")

    def kill_worker(self, host):
        self.signal(self.processes(host, "internal-worker"), signal.SIGKILL)


def open_tunnel_in(holder):
    tun_without_header, set_interface = 0x1001, 0x400454CA
    with Path(f"/proc/{holder}/ns/net").open() as namespace:
        assert ctypes.CDLL(None).setns(namespace.fileno(), 0) == 0
    device = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(device, set_interface, struct.pack("16sH", b"vpn0", tun_without_header))
    return device


def relay_packets(holders):
    """Delays IPv4 packets and drops some, as netem would, which not every kernel has."""
    devices = {
        socket.inet_aton(f"{TUNNEL}{host}"): open_tunnel_in(each) for host, each in enumerate(holders, 1)
    }
    print(flush=True)
    queue, draw = deque(), random.Random(0)
    while True:
        wait_s = max(0, queue[0][0] - time.monotonic()) if queue else None
        for device in select.select(list(devices.values()), [], [], wait_s)[0]:
            packet = os.read(device, MTU)
            if packet[16:20] in devices and draw.random() >= LOSS:
                queue.append((time.monotonic() + ONE_WAY_S, packet))
        while queue and queue[0][0] <= time.monotonic():
            packet = queue.popleft()[1]
            os.write(devices[packet[16:20]], packet)


if __name__ == "__main__":
    relay_packets(sys.argv[1:])
