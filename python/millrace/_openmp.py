"""Ends the script's idle OpenMP threads while the workers compute.

GNU OpenMP stops spinning once all its teams together have more threads than there are CPUs. A worker's
threads would then sleep and wake for every operator.
"""

import ctypes
import functools
import os
from typing import Any

import torch

_SOFT_PAUSE = 1


@functools.cache
def _pause() -> Any:
    try:
        return ctypes.CDLL("libgomp.so.1", os.RTLD_NOLOAD).omp_pause_resource_all
    except (OSError, AttributeError):  # another OpenMP, or an old one
        return None


def end_own_team() -> None:
    """This thread's next parallel operator starts a new one, so it pays only before long passes."""
    if torch.get_num_threads() > 1 and (pause := _pause()):
        pause(_SOFT_PAUSE)
