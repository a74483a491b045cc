"""Rejects what a forward pass does beside computing, where a converted call would not do it again."""

import builtins
import contextlib
import inspect
import random
from collections.abc import Iterator
from typing import Any

import torch
from torch import Tensor
from torch.nn import Module, TransformerEncoder

from .. import threads
from ..recorder import Recorder
from ..rejection import unsupported

_GENERATORS = ("Generator", "RandomState")  # of NumPy and PyTorch


@contextlib.contextmanager
def forbidden(model: Module, recorder: Recorder) -> Iterator[None]:
    def rejecting(reason: str) -> Any:
        def reject(*args: Any, **kwargs: Any) -> None:
            raise recorder.reject(reason, "do that outside the model")

        return reject

    def encode(self: Any, *args: Any, original: Any = TransformerEncoder.forward, **kwargs: Any) -> Any:
        given = inspect.signature(original).bind(self, *args, **kwargs).arguments
        learns = torch.is_grad_enabled() and any(t.requires_grad for t in (given["src"], *self.parameters()))
        is_padded = given.get("src_key_padding_mask") is not None and given.get("mask") is None
        if is_padded and self.use_nested_tensor and not self.training and not learns:
            reason = "PyTorch evaluates it on nested tensors, which set padded positions to 0"
            raise recorder.reject(reason, "set enable_nested_tensor=False")
        return original(self, *args, **kwargs)

    before = _registered(model)
    with contextlib.ExitStack() as stack:
        stack.enter_context(threads.replaced(builtins, "print", rejecting("it prints")))
        stack.enter_context(threads.replaced(TransformerEncoder, "forward", encode))
        for owner in (torch, torch.random):
            for name in ("manual_seed", "set_rng_state"):
                stack.enter_context(threads.replaced(owner, name, rejecting("it sets PyTorch's generator")))
        yield
    if _registered(model) != before:
        raise unsupported("", "it adds or removes a parameter, buffer or submodule", "do that beforehand")


def _registered(model: Module) -> list[Any]:
    buffers = [name for name, _ in model.named_buffers(remove_duplicate=False)]
    return [*map(id, model.modules()), *map(id, model.parameters()), *buffers]


def check_function(recorder: Recorder, func: Any, args: Any, kwargs: Any) -> None:
    tensor: Any = Tensor
    if func in (Tensor.retain_grad, tensor.grad.__get__, tensor.grad.__set__):
        raise recorder.reject("it uses a tensor's grad", "do that outside the model")
    if func in (Tensor.requires_grad_, tensor.requires_grad.__set__) and isinstance(
        args[0], torch.nn.Parameter
    ):
        wanted = args[1] if len(args) > 1 else kwargs.get("requires_grad", True)
        if wanted != args[0].requires_grad:
            raise recorder.reject("it changes requires_grad of a parameter", "do that outside the model")
    if torch.is_autocast_enabled("cpu") or torch.is_autocast_enabled("cuda"):
        raise unsupported("", "autocast is on", "turn mixed precision off")
    if kwargs.get("generator") is not None:
        raise recorder.reject("it draws from a generator of its own", "use PyTorch's global one")


def check_reachable(label: str, value: Any) -> None:
    """Before the model can use ``value``."""
    is_generator = isinstance(value, random.Random) or type(value).__name__ in _GENERATORS
    if isinstance(value, Iterator) or (is_generator and not isinstance(value, Module)):
        raise unsupported("", f"{label} is an iterator or a random generator", "pass its values as tensors")
