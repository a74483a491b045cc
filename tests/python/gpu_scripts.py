"""Users' scripts on simulated GPUs, against the same script without the line on one of them.

Importing a subject's file adds its scenarios to the lists.
"""

import gpu_branches  # noqa: F401
import gpu_libraries  # noqa: F401
import gpu_machines  # noqa: F401
import gpu_steps  # noqa: F401
import simulated_gpus
from gpu_comparing import MODULES, QUICK, SLOW, VARIABLES  # noqa: F401


def failures(names):
    found = {}
    for name in names:
        found |= simulated_gpus.failures(MODULES[name], [name])
    return found
