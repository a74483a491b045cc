"""Results of blocks that have not run yet. Each becomes an ordinary tensor when its chain runs."""

import weakref
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from ... import _torch
from ..._convert.calls.arguments import StandIn
from ..._convert.calls.chains import Output
from .nodes import requested_inputs


class Placeholder(StandIn):
    """The result of a waiting block. ``PythonCall`` runs the chain before a PyTorch function sees one.

    Code that takes it unnoticed, as ``autograd.Function.apply`` does, keeps its old implementation. That one
    still gives the values, and its gradient goes to a ``Detour``.
    """

    place: Output
    flush: Callable[[], None]
    actual: Tensor | None = None
    __torch_function__: Any = _torch.disabled_torch_function

    def __new__(
        cls, like: Tensor, device: torch.device, place: Output, flush: Callable[[], None]
    ) -> "Placeholder":
        tensor = _torch.make_wrapper_subclass(cls, like.shape, like.stride(), dtype=like.dtype, device=device)
        tensor.place, tensor.flush = place, flush
        return tensor

    def become(self, values: Tensor) -> Tensor:
        """Turns this object into the tensor ``values``, by exchanging the contents of the two."""
        own = {name: vars(self).pop(name) for name in ("place", "flush")}
        vars(self).update(vars(values))
        _torch.swap_tensor_impl(self, values)
        self.__class__, values.__class__ = values.__class__, Placeholder  # type: ignore[assignment]
        values.__dict__ = {"actual": self.detach(), "place": own["place"]}
        return self

    @classmethod
    def __torch_dispatch__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:  # type: ignore[override]
        args, kwargs = _torch.tree_map_only(cls, _values, (args, kwargs or {}))
        return func(*args, **kwargs)


def disguise(tensor: Placeholder, reveal_all: Callable[[], None]) -> None:
    """Gives it the class ``Tensor``, since a model's code may branch on the type of a block's result."""

    def dispatch(*arguments: Any) -> Any:
        reveal_all()
        return Placeholder.__torch_dispatch__(*arguments)

    vars(tensor)["__torch_dispatch__"] = dispatch
    tensor.__class__ = Tensor  # type: ignore[assignment]


def reveal(tensor: Tensor) -> None:
    """Undoes ``disguise``. Millrace's own code takes the class ``Tensor`` to mean that there is memory."""
    del vars(tensor)["__torch_dispatch__"]
    tensor.__class__ = Placeholder


def _values(tensor: Placeholder) -> Tensor:
    if tensor.actual is not None:
        return tensor.actual
    tensor.flush()
    if isinstance(tensor, Placeholder):
        raise RuntimeError("this tensor has no values, because the call that returned it has failed")
    return tensor


def forbid_own_gradient(tensor: Tensor) -> None:
    """Raises if the script later asks for the tensor's gradient, part of which takes the detour."""
    reference = weakref.ref(tensor)

    def check(gradients: object) -> None:
        own = reference()
        if own is not None and (own.retains_grad or id(own) in map(id, requested_inputs())):
            raise RuntimeError(
                "millrace cannot give the gradient of a block's result whose first use is an "
                "autograd.Function; pass that function `result.view_as(result)`"
            )

    if tensor.requires_grad:
        tensor.register_hook(check)  # type: ignore[no-untyped-call]


class Detour:
    """Takes gradients that arrive at replaced placeholders to their chain's inputs and weights.

    ``differentiate`` repeats the chain, and returns those by name. Only the placeholders keep this alive.
    """

    differentiate: Callable[[dict[Output, Tensor]], dict[str, Tensor]]

    def __init__(self) -> None:
        self.gradients: dict[str, Tensor] = {}


class DetourNode(torch.autograd.Function):
    """Passes one block's gradients to a ``Detour``. Its first output orders it after the next block's."""

    @staticmethod
    def forward(ctx: Any, arguments: Any, earlier: Tensor | None, *leaves: Tensor) -> Any:
        ctx.detour, ctx.names, placeholders = arguments
        ctx.places = [placeholder.place for placeholder in placeholders]
        ctx.set_materialize_grads(False)
        return torch.empty(0, device="cpu"), *placeholders

    @staticmethod
    def backward(ctx: Any, _: None, *gradients: Tensor | None) -> Any:
        found = ctx.detour.gradients
        seeds = {place: each for place, each in zip(ctx.places, gradients, strict=True) if each is not None}
        for name, term in ctx.detour.differentiate(seeds).items() if seeds else ():
            found[name] = found[name] + term if name in found else term
        return None, None, *(found.pop(name, None) for name in ctx.names)
