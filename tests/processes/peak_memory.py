"""Runs a command as the given number of processes, and prints each one's peak resident bytes."""

import os
import socket
import subprocess
import sys

count, command = int(sys.argv[1]), sys.argv[2:]
with socket.socket() as probe:
    probe.bind(("127.0.0.1", 0))
    world = {"WORLD_SIZE": str(count), "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(probe.getsockname()[1])}
children = [
    subprocess.Popen(
        command, env=os.environ | (world | {"RANK": str(rank)} if count > 1 else {}), stdout=sys.stderr
    )
    for rank in range(count)
]
ended = [os.wait4(child.pid, 0) for child in children]
print(*(usage.ru_maxrss * 1024 for _, _, usage in ended))
sys.exit(any(status for _, status, _ in ended))
