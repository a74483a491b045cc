"""Network namespaces, joined by rate-limited veth pairs. Needs root, ip and tc."""

import contextlib
import json
import os
import subprocess
import sys
from collections.abc import Iterator

ADDRESSES = [f"10.77.0.{host}" for host in range(1, 255)]
SUBNET = "10.77.0.0/24"
DEVICE = "link0"
SKIPPED = 77  # the exit status without the right to make namespaces or control groups


def command(text: str) -> None:
    subprocess.run(text.split(), check=True, timeout=30)


def throttle(space: str, device: str, rate: str) -> None:
    """Keeps packets smaller than the token bucket, which would cut larger ones into pieces of 1500 bytes."""
    command(f"ip -n {space} link set {device} gso_max_size 16384 up")
    set_rate(space, device, rate)


def set_rate(space: str, device: str, rate: str) -> None:
    """The bucket holds only a fraction of a message, because its content passes at once."""
    command(f"tc -n {space} qdisc replace dev {device} root tbf rate {rate} burst 32kb latency 50ms")


def _namespace(name: object) -> str:
    return f"millrace-bench-{os.getpid()}-{name}"


def set_rates(spaces: list[str], rate: str) -> None:
    """Changes the rate of all links of `linked_namespaces`, in both directions."""
    for host in range(len(spaces)):
        set_rate_of_host(spaces, host, rate)


def set_rate_of_host(spaces: list[str], host: int, rate: str) -> None:
    set_rate(spaces[host], DEVICE, rate)
    if len(spaces) != 2:
        set_rate(_namespace("switch"), f"port{host}", rate)


def route(space: str, device: str) -> None:
    """Sends a host's traffic through this device. Under BBR, a link full both ways carries a fifth less."""
    command(f"ip -n {space} route replace {SUBNET} dev {device} congctl reno")


def link_bytes(space: str, *directions: str) -> int:
    """Returns what a host has sent ("tx") or received ("rx") so far, headers included."""
    text = subprocess.check_output(["ip", "-n", space, "-json", "-stats", "link", "show", DEVICE], timeout=30)
    return sum(json.loads(text)[0]["stats64"][direction]["bytes"] for direction in directions)


def _connect_to_switch(spaces: list[str], switch: str, rate: str) -> None:
    command(f"ip -n {switch} link add bridge0 up type bridge")
    for host, space in enumerate(spaces):
        command(f"ip link add {DEVICE} netns {space} type veth peer name port{host} netns {switch}")
        command(f"ip -n {switch} link set port{host} master bridge0")
        throttle(switch, f"port{host}", rate)


@contextlib.contextmanager
def linked_namespaces(rate: str, hosts: int = 2) -> Iterator[list[str]]:
    """Each host sends and receives at `rate`; more than two share a switch."""
    with contextlib.ExitStack() as stack:

        def add_namespace(name: object) -> str:
            space = _namespace(name)
            try:
                command(f"ip netns add {space}")
            except (OSError, subprocess.CalledProcessError):
                print("skipped: cannot make network namespaces", file=sys.stderr)
                sys.exit(SKIPPED)
            stack.callback(command, f"ip netns del {space}")
            return space

        spaces = [add_namespace(host) for host in range(hosts)]
        if hosts == 2:
            command(f"ip link add {DEVICE} netns {spaces[0]} type veth peer name {DEVICE} netns {spaces[1]}")
        else:
            _connect_to_switch(spaces, add_namespace("switch"), rate)
        for host, space in enumerate(spaces):
            command(f"ip -n {space} addr add {ADDRESSES[host]}/24 dev {DEVICE}")
            command(f"ip -n {space} link set lo up")
            throttle(space, DEVICE, rate)
            route(space, DEVICE)
        yield spaces
