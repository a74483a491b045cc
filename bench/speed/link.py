"""Two network namespaces, joined by a rate-limited veth pair. Needs root, ip and tc."""

import contextlib
import os
import subprocess
import sys
from collections.abc import Iterator

ADDRESSES = ["10.77.0.1", "10.77.0.2"]
DEVICE = "link0"


def command(text: str) -> None:
    subprocess.run(text.split(), check=True, timeout=30)


@contextlib.contextmanager
def linked_namespaces(rate: str) -> Iterator[list[str]]:
    """The same link as that of two_hosts.sh, which explains its settings."""
    spaces = [f"millrace-bench-{os.getpid()}-{side}" for side in "ab"]
    with contextlib.ExitStack() as stack:
        for space in spaces:
            try:
                command(f"ip netns add {space}")
            except (OSError, subprocess.CalledProcessError):
                print("skipped: cannot make network namespaces", file=sys.stderr)
                sys.exit(77)
            stack.callback(command, f"ip netns del {space}")
        command(f"ip link add {DEVICE} netns {spaces[0]} type veth peer name {DEVICE} netns {spaces[1]}")
        for space, address in zip(spaces, ADDRESSES, strict=True):
            command(f"ip -n {space} addr add {address}/24 dev {DEVICE}")
            command(f"ip -n {space} link set lo up")
            command(f"ip -n {space} link set {DEVICE} gso_max_size 16384 up")
            command(f"ip -n {space} route replace 10.77.0.0/24 dev {DEVICE} congctl reno")
            command(f"tc -n {space} qdisc add dev {DEVICE} root tbf rate {rate} burst 32kb latency 50ms")
        yield spaces
