#!/usr/bin/env python3
"""Turns a build's output into a progress line with the time left.

Usage: COMMAND | build_progress.py BUILD_FOLDER JOBS. Ninja's steps take from under a second to a minute,
so progress is counted in expected compile time, which is scaled by the speed of the build so far.
"""

import json
import math
import re
import sys
import threading
import time
from pathlib import Path

STEP = re.compile(r"\[(\d+)/(\d+)\] (?:Building CXX object (\S+)|Linking|Generating)")
SHIPPED = re.compile(r"CMakeFiles/(millrace_(folder_\w+|simd_\w+|\w+_setup|mpi)|_native)\.dir/\S+\.o")
MEASURED_S = 60  # of expected compile time, after which the machine's pace is known
TORCH_WORK = 1.3  # the compile time of the sources that need libtorch, over that of the others


def expected_seconds(source: Path, command: str) -> float:
    """The time to compile a unity batch, roughly."""
    parts = re.findall(r'#include "(.+)"', source.read_text()) if source.exists() else []
    kilobytes = sum(Path(part).stat().st_size for part in parts if Path(part).exists()) / 1000
    if "-DUSE_DISTRIBUTED" in command:  # it includes libtorch
        headers_s = 4 if "cmake_pch" in command else 25
        return headers_s + 0.18 * kilobytes
    return 1 + kilobytes * (0.2 if "-DMILLRACE_TARGET" in command else 0.11)


def missing_objects(build: Path) -> dict[str, float]:
    """The shipped objects that have never been built, with their expected times."""
    missing = {}
    for entry in json.loads((build / "compile_commands.json").read_text()):
        target = SHIPPED.search(entry["command"].rpartition(" -o ")[2])
        if target and not (build / target[0]).exists():
            missing[target[0]] = expected_seconds(Path(entry["file"]), entry["command"])
    return missing


class Progress:
    def __init__(self, build: Path, jobs: int) -> None:
        self.build, self.jobs = build, jobs
        self.pending: dict[str, float] = {}
        self.step = self.steps = 0
        self.is_first_part = False
        self.total_s = self.done_s = 0.0  # expected compile time
        self.began_s = self.updated_s = 0.0  # elapsed time

    def read(self, line: str, elapsed_s: float) -> None:
        step = STEP.search(line)
        if not step:
            return
        if not self.steps:
            self.pending = missing_objects(self.build)
            self.is_first_part = "-DUSE_DISTRIBUTED" not in (self.build / "compile_commands.json").read_text()
            self.began_s = elapsed_s
            # The times of a rebuild are unknown, because its objects may come from the compiler cache.
            if 2 * len(self.pending) >= int(step[2]):
                self.total_s = sum(self.pending.values())
        self.done_s += self.pending.pop(step[3], 0)
        self.step, self.steps, self.updated_s = int(step[1]), int(step[2]), elapsed_s

    def describe(self, elapsed_s: float) -> str:
        if not self.steps:
            return "preparing"
        if self.step == self.steps:
            return "finishing"
        count = f"step {self.step} of {self.steps}"
        if not self.total_s or self.done_s < MEASURED_S:
            return count
        slowdown = (self.updated_s - self.began_s) / (self.done_s / self.jobs)
        left_s = slowdown * (self.total_s - self.done_s) / self.jobs - (elapsed_s - self.updated_s)
        left = f"about {round(left_s / 60)} min" if left_s > 45 else "under a minute"
        rest_s = slowdown * TORCH_WORK * self.total_s / self.jobs
        rest = f", then about {math.ceil(rest_s / 60)} min for the rest" if self.is_first_part else ""
        return f"{self.done_s / self.total_s:.0%}, {count}, {left} left{rest}"


def main() -> None:
    progress = Progress(Path(sys.argv[1]), int(sys.argv[2]))
    start_s, ended, terminal = time.monotonic(), threading.Event(), sys.stdout.isatty()
    erase = "\r\x1b[K" if terminal else ""

    def show() -> None:
        while not ended.wait(1 if terminal else 20):
            seconds = int(time.monotonic() - start_s)
            line = f"{erase}      {seconds // 60}:{seconds % 60:02}  {progress.describe(seconds)}"
            print(line, end="" if terminal else "\n", flush=True)

    display = threading.Thread(target=show)
    display.start()
    try:
        for line in sys.stdin.buffer:
            progress.read(line.decode(errors="replace"), time.monotonic() - start_s)
    except KeyboardInterrupt:
        sys.exit(130)
    finally:
        ended.set()
        display.join()
        print(erase, end="")


if __name__ == "__main__":
    main()
