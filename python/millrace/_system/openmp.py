"""Ends the script's idle OpenMP threads while the workers compute.

They spin for milliseconds after each operator, on the workers' cores. GNU OpenMP also stops spinning once
all its teams together have more threads than there are CPUs, so that a worker's threads would sleep and wake
for every operator.
"""

import ctypes
import functools
import os
from collections.abc import Callable

import torch

_SOFT_PAUSE = 1


@functools.cache
def _pause() -> Callable[[int], int] | None:
    try:
        return ctypes.CDLL("libgomp.so.1", os.RTLD_NOLOAD).omp_pause_resource_all
    except (OSError, AttributeError):  # another OpenMP, or an old one
        return None


def end_own_team() -> None:
    """Ends this thread's OpenMP team. Its next parallel operator starts a new one."""
    if torch.get_num_threads() > 1 and (pause := _pause()):
        pause(_SOFT_PAUSE)
