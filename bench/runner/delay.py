"""Adds a round trip to the link between two namespaces, also on a kernel without netem.

The hosts' packets go through TUN devices, which are throttled like the link, and a thread relays them late.
"""

import contextlib
import ctypes
import fcntl
import os
import select
import struct
import threading
import time
from collections import deque
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from .links import DEVICE, command, route, throttle

_TUN = "delay0"
_MTU = 16000  # about the size of the link's segments; packets of 1500 bytes would keep the relay too busy
_TUNSETIFF, _IFF_TUN, _IFF_NO_PI = 0x400454CA, 0x1, 0x1000
_POLL_S = 0.5


def _open_tun(space: str) -> int:
    """Leaves the calling thread in the namespace."""
    with Path("/run/netns", space).open("rb") as namespace:
        if ctypes.CDLL(None, use_errno=True).setns(namespace.fileno(), 0) != 0:
            raise OSError(ctypes.get_errno(), f"cannot enter the namespace {space}")
    descriptor = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(descriptor, _TUNSETIFF, struct.pack("16sH22x", _TUN.encode(), _IFF_TUN | _IFF_NO_PI))
    return descriptor


def _relay(ends: list[int], delay_s: float, done: threading.Event) -> None:
    other, packets = dict(zip(ends, reversed(ends), strict=True)), deque[tuple[float, int, bytes]]()
    while not done.is_set():
        wait_s = max(0, packets[0][0] - time.monotonic()) if packets else _POLL_S
        for end in select.select(ends, [], [], wait_s)[0]:
            packets.append((time.monotonic() + delay_s, other[end], os.read(end, _MTU)))
        while packets and packets[0][0] <= time.monotonic():
            os.write(*packets.popleft()[1:])


@contextlib.contextmanager
def delayed(spaces: list[str], rate: str, round_trip_s: float) -> Iterator[None]:
    with contextlib.ExitStack() as stack:
        with ThreadPoolExecutor(1) as pool:
            ends = list(pool.map(_open_tun, spaces))
        for space, end in zip(spaces, ends, strict=True):
            stack.callback(os.close, end)
            command(f"ip -n {space} link set {_TUN} mtu {_MTU}")
            throttle(space, _TUN, rate)
            route(space, _TUN)
            stack.callback(route, space, DEVICE)
        done = threading.Event()
        relay = threading.Thread(target=_relay, args=(ends, round_trip_s / 2, done))
        relay.start()
        stack.callback(relay.join)
        stack.callback(done.set)
        yield
