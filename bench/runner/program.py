"""Runs the `millrace` program: a command to its end, or `train` as the ranks of a launcher."""

import json
import os
import shutil
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from .hosts import rank_launches
from .processes import Channel, Job, Processes, RunError, error_text
from .resident import Launch

ROOT = Path(__file__).resolve().parents[2]  # of the repository
Tables = dict[str, dict[str, Any]]


def default_program() -> str:
    """Returns $MILLRACE, or else the program that is installed beside this Python, or that of the build."""
    installed = shutil.which("millrace", path=Path(sys.executable).parent)
    program = os.environ.get("MILLRACE") or installed or str(ROOT / "build/release/bin/millrace")
    return str(Path(shutil.which(program) or program).absolute())


@dataclass(frozen=True)
class Millrace:
    program: str
    folder: Path  # for the cache and the log
    timeout_s: float

    @property
    def log(self) -> Path:
        return self.folder / "last.log"

    def output(self, arguments: Sequence[str], spaces: Sequence[str] = ()) -> str:
        """What a command prints to stdout. It runs in ROOT, because the examples name files from there.

        With network namespaces, it runs as one process per entry, and the output is that of process 0.
        """
        file = self.folder / "last.out"

        def job(rank: int, launch: Launch, _: Channel) -> None:
            os.chdir(ROOT)
            os.environ.update(launch.variables)
            if rank == 0:
                os.dup2(os.open(file, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o644), 1)
            os.execvp(launch.command[0], launch.command)

        launches = self._launches(arguments, len(spaces) or 1, spaces)
        jobs = [partial(job, rank, launch) for rank, launch in enumerate(launches)]
        try:
            with Processes(jobs, self.log, self.timeout_s) as process:
                process.wait()
        except RunError as error:
            raise RunError(f"millrace {arguments[0]}: {self._reason(file)}; {error}") from None
        return file.read_text()

    def _reason(self, stdout: Path) -> str:
        """With --json an error is the last line of stdout, and otherwise it ends the log."""
        last = "".join(stdout.read_text().splitlines()[-1:])
        if last.startswith('{"error"'):
            return error_text(json.loads(last)["error"])
        return " ".join(self.log.read_text(errors="replace").strip().splitlines()[-2:]) or "no message"

    def jobs(
        self, tables: Tables, scratch: Path, processes: int = 1, spaces: Sequence[str] = ()
    ) -> list[Job]:
        """One job per process, each in its network namespace if there are any. They write scratch/run."""
        config = scratch / "run.json"
        config.write_text(json.dumps(tables))
        arguments = ["train", str(config), "--json", "--verbose", f"--run-dir={scratch / 'run'}"]
        return [partial(_execute, launch) for launch in self._launches(arguments, processes, spaces)]

    def _launches(self, arguments: Sequence[str], processes: int, spaces: Sequence[str]) -> list[Launch]:
        cache = {"MILLRACE_CACHE": str(self.folder / "cache")}
        launches = rank_launches([self.program, *arguments], processes, spaces)
        return [Launch(launch.command, {**cache, **launch.variables}) for launch in launches]


def payload_bytes(trace: dict[str, Any]) -> float:
    """Of the halo rows and boundary tensors that a step sends to other ranks."""
    total = sum(
        event.get("bytes", 0)
        for rank in trace["ranks"]
        for event in rank["events"]
        if "SEND_" in event["action"] and not event["action"].endswith(f">{rank['rank']}")
    )
    return float(total / trace["num_steps"])


def _execute(launch: Launch, channel: Channel) -> None:
    os.environ.update(launch.variables)
    channel.execute(launch.command)
