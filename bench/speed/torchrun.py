"""Runs a resident module under torchrun, one process in each network namespace."""

import secrets
import sys
from pathlib import Path

from .link import ADDRESSES
from .resident import Launch, ResidentJob, socket_in


class TorchrunJob(ResidentJob):
    def __init__(self, module: str, spaces: list[str], port: int, folder: Path, tcmalloc: bool) -> None:
        launches = []
        variables = {"MILLRACE_CACHE": str(folder / "cache"), "MILLRACE_SECRET": secrets.token_hex()}
        for node, space in enumerate(spaces):
            command = ["ip", "netns", "exec", space, sys.executable, "-m", "torch.distributed.run"]
            command += [f"--nnodes={len(spaces)}", f"--node-rank={node}", f"--master-addr={ADDRESSES[0]}"]
            command += [f"--master-port={port}", "-m", module, socket_in(folder)]
            launches.append(Launch(command, folder, variables))
        super().__init__(launches, len(spaces), folder, tcmalloc)
