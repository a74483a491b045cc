"""Runs `millrace train` on a graph, in one process or as the ranks of a launcher."""

import json
import os
import socket
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from speed.link import ADDRESSES, DEVICE
from speed.processes import Channel, Job

Tables = dict[str, dict[str, Any]]


@dataclass(frozen=True)
class Millrace:
    program: str
    folder: Path  # for the cache and the log
    timeout_s: float

    @property
    def log(self) -> Path:
        return self.folder / "last.log"

    def jobs(
        self, tables: Tables, scratch: Path, processes: int = 1, spaces: Sequence[str] = ()
    ) -> list[Job]:
        """One job per process, each in its network namespace if there are any. They write scratch/run."""
        config = scratch / "run.json"
        config.write_text(json.dumps(tables))
        command = [self.program, "train", str(config), "--json", f"--run-dir={scratch / 'run'}"]
        shared = {"MILLRACE_CACHE": str(self.folder / "cache")}
        if processes == 1:
            return [partial(_execute, command, shared)]
        shared |= {"WORLD_SIZE": str(processes), "MASTER_PORT": str(_free_port())}
        shared["MASTER_ADDR"] = ADDRESSES[0] if spaces else "127.0.0.1"
        shared["GLOO_SOCKET_IFNAME"] = DEVICE if spaces else "lo"
        return [
            partial(
                _execute,
                ["ip", "netns", "exec", spaces[rank], *command] if spaces else command,
                shared | {"RANK": str(rank), "LOCAL_RANK": "0" if spaces else str(rank)},
            )
            for rank in range(processes)
        ]


def _execute(command: list[str], variables: dict[str, str], channel: Channel) -> None:
    os.environ.update(variables)
    channel.execute(command)


def _free_port() -> int:
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        return int(listener.getsockname()[1])
