"""Imports the large libraries, and hides their objects from the garbage collector.

They make half a million objects that never die. Every full collection would visit them, and so would each of
Millrace's searches for aliases and optimizers. `./check --full` hides nothing.
"""

import atexit
import gc
import importlib.util
import os

TORCH, TRANSFORMERS = "torch._dynamo", "transformers.modeling_utils"


def preload(*modules):
    """Call it before importing tests, whose own objects the searches must find."""
    if os.environ.get("MILLRACE_FULL") == "1":
        return
    atexit.register(gc.unfreeze)  # or extension modules report their objects as leaks
    gc.disable()
    try:
        for name in modules:
            if importlib.util.find_spec(name.partition(".")[0]):  # a wheel's tests have no Transformers
                importlib.import_module(name)
        gc.freeze()
    finally:
        gc.enable()
