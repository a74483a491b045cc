"""Gives child processes the CPUs that the script had before OpenMP bound its thread."""

import contextlib
import os
import sys


def cpus_for_children() -> list[int]:
    """Returns the CPUs to give a child, since OpenMP may have bound this thread; none if it cannot have."""
    if "torch" not in sys.modules:  # which loads OpenMP
        return []
    from .. import _native

    return _native.usable_cpus()


def set_cpus(pid: int, cpus: list[int]) -> None:
    if cpus:
        with contextlib.suppress(OSError):  # a refusal costs only speed
            os.sched_setaffinity(pid, cpus)
