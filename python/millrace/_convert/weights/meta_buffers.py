"""Computes the buffers that are on the meta device and in no state dict, such as rotary frequencies."""

import contextlib
import functools
from collections.abc import Callable, Iterator

import torch
from torch import Tensor

from ... import _torch
from ..module import state
from ..rejection import unsupported


def recompute(model: torch.nn.Module) -> dict[str, Tensor]:
    """Returns the values of these buffers, by name. The model stays unchanged."""
    values = {}
    for name, buffer in model.named_buffers():
        path, _, leaf = name.rpartition(".")
        if buffer.is_meta and leaf in _torch.non_persistent_buffers(model.get_submodule(path)):
            values[name] = _computed(model, path, leaf)
    return values


def _computed(model: torch.nn.Module, path: str, leaf: str) -> Tensor:
    """Computes a buffer by the first initializer that gives the same result on zeros and on ones."""
    module = model.get_submodule(path)
    for initialize in _initializers(model, path):
        with torch.random.fork_rng(devices=[]), torch.no_grad(), contextlib.suppress(Exception):
            first, second = (_after(initialize, module, fill)[leaf] for fill in (0, 1))
            if not first.is_meta and torch.equal(first, second):
                return first.to(getattr(module, leaf).dtype)
    reason = f"the buffer '{leaf}' is on the meta device, no file holds it, and no initializer computes it"
    raise unsupported(path, reason, "assign it its values on the CPU, or set it in reset_parameters()")


def _initializers(model: torch.nn.Module, path: str) -> Iterator[Callable[[], object]]:
    """Yields the module's own initializer, then that of the nearest Transformers model around it."""
    module = model.get_submodule(path)
    if callable(reset := getattr(module, "reset_parameters", None)):
        yield reset
    parts = path.split(".")
    for length in reversed(range(len(parts) + 1)):
        owner = model.get_submodule(".".join(parts[:length]))
        if callable(initialize := getattr(type(owner), "_init_weights", None)):
            yield functools.partial(initialize, owner, module)
            return


def _after(initialize: Callable[[], object], module: torch.nn.Module, fill: int) -> dict[str, Tensor]:
    """Runs an initializer on filled copies of the module's buffers, and returns those."""
    scratch = {name: tensor.to("meta") for name, tensor in state.named_tensors(module).items()}
    for name, buffer in module.named_buffers(recurse=False):
        scratch[name] = torch.full_like(buffer, fill, device="cpu")
    with state.substituted(module, scratch):
        initialize()
        return dict(module.named_buffers(recurse=False, remove_duplicate=False))
