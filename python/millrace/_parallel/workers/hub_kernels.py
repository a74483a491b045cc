"""Keeps Transformers from giving a placed model the compiled layers of its hub.

It installs them at each change between ``train()`` and ``eval()``. Workers do not have their operators, so
each block would run in Python.
"""

import weakref
from typing import Any

from torch.nn import Module

HUB_KERNELS_NOTE = (
    "Transformers' hub kernels cannot run in a pipeline, so the ordinary layers take their place"
)


class SuspendedKernels:
    """Switches them off in the model and its submodules. It is true if any of these used them."""

    def __init__(self, model: Module) -> None:
        self._users = weakref.WeakSet[Any]()
        for module in model.modules():
            if isinstance(getattr(type(module), "use_kernels", None), property) and module.use_kernels:
                self._users.add(module)
        for user in self._users:
            user.use_kernels = False

    def __bool__(self) -> bool:
        return bool(self._users)

    def restore(self) -> None:
        while self._users:
            self._users.pop().use_kernels = True
