"""Runs the user's module in PyTorch with Millrace's random numbers, as the reference for the checks."""

import contextlib
import itertools
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode

from ... import _torch
from ..capture import randomness
from ..capture.task import Task
from ..ir.operators import uniform
from ..module import autocast, host, stand_ins, state
from .outcome import Outcome

_PRODUCTS = {"addmm", "bmm", "convolution", "mm"}
_MATRIX_PRODUCTS = {torch.ops.aten.addmm.default, torch.ops.aten.bmm.default, torch.ops.aten.mm.default}
_FUSED_NORMS = {
    "native_batch_norm",
    "_native_batch_norm_legit",
    "_native_batch_norm_legit_functional",
    "_native_batch_norm_legit_no_training",
    "native_group_norm",
}


class MillraceDraws(_torch.DispatchMode):
    def __init__(self, batch_dims: Sequence[int], key: Tensor) -> None:
        super().__init__()
        self._batch_dims, self._key = batch_dims, key
        self._sites = itertools.count()

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if (
            isinstance(func, _torch.OpOverload)
            and randomness.is_random(func)
            and randomness.is_supported(func)
        ):
            devices = (each.device for each in args if isinstance(each, Tensor))
            device = (kwargs or {}).get("device") or next(devices, "cpu")
            return randomness.draw(func, args, kwargs or {}, lambda shape: self._uniform(shape).to(device))
        return func(*args, **(kwargs or {}))

    def _uniform(self, shape: Sequence[int]) -> Tensor:
        site = next(self._sites)
        batch_dim = self._batch_dims[site] if site < len(self._batch_dims) else -1
        return uniform(list(shape), batch_dim, site, self._key)


class ExactSoftmax(_torch.DispatchMode):
    """Computes log-softmax in float64.

    In float32, PyTorch's sum over 50,000 classes can move a gradient by 1e-4. Millrace's fused
    cross-entropy does not have this error.
    """

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func is torch.ops.aten._log_softmax.default and args[0].dtype == torch.float32:
            return func(args[0].double(), *args[1:]).float()
        return func(*args, **(kwargs or {}))


class ExactProducts(ExactSoftmax):
    """Also computes matrix products in float64.

    Depending on PyTorch's version and the processor, a float32 product that sums over 50,000 classes can
    move a gradient by 1e-3.
    """

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func in _MATRIX_PRODUCTS and args[0].dtype == torch.float32:
            return func(*(each.double() for each in args), **(kwargs or {})).float()
        return super().__torch_dispatch__(func, types, args, kwargs)


class Jitter(ExactSoftmax):
    """Also disturbs products and norms by a few units in the last place, to show what rounding can cause.

    Opposite strengths give opposite noise. One draw can miss a ReLU's operand that is almost zero, so each
    magnitude has its own. It scales the noise only of float32 convolutions, for Winograd's larger error.
    """

    def __init__(self, strength: int) -> None:
        super().__init__()
        self._strength = strength
        self._generator = torch.Generator().manual_seed(abs(strength) - 1)

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = super().__torch_dispatch__(func, types, args, kwargs)
        name = getattr(func, _torch.OPNAME, None)
        if name in _PRODUCTS and result.is_floating_point():
            self._disturb(result, name == "convolution" and result.dtype == torch.float32)
        elif name in _FUSED_NORMS and result[0].dtype == torch.float32:
            self._disturb(result[0], scaled=False)
        return result

    def _disturb(self, tensor: Tensor, scaled: bool) -> None:
        noise = torch.randn(tensor.shape, dtype=tensor.dtype, generator=self._generator, device="cpu")
        units = 4 if tensor.element_size() > 2 else 1 / 4  # 16-bit products are summed in float32
        strength = self._strength if scaled else self._strength / abs(self._strength)
        scale = units * strength * torch.finfo(tensor.dtype).eps
        tensor.addcmul_(noise.to(tensor.device), tensor.abs() + tensor.abs().mean(), value=scale)


def jittered(strength: int) -> contextlib.AbstractContextManager[object]:
    return Jitter(strength) if strength else contextlib.nullcontext()


class _NormalizeParts(TorchFunctionMode):
    def __init__(self, part_sizes: Sequence[int]) -> None:
        super().__init__()
        self._part_sizes = part_sizes

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if func is torch.nn.functional.batch_norm and kwargs["training"] and len(self._part_sizes) > 1:
            rows, rest = divmod(len(args[0]), sum(self._part_sizes))
            if rest == 0:
                parts = args[0].split([rows * size for size in self._part_sizes])
                return torch.cat([func(part, *args[1:], **kwargs) for part in parts])
        return func(*args, **kwargs)


def add_gradients(task: Task, loss: Tensor, result: Outcome, in_full: bool = False) -> None:
    """Adds the trained parameters' gradients to ``result``. Large ones are summarized, unless ``in_full``."""
    trained = {name: tensor for name, tensor in task.model.named_parameters() if name in task.trained}
    result.add_gradients([loss], None, *(({}, trained) if in_full else (trained, {})))


def run(
    task: Task,
    inputs: Sequence[Tensor],
    batch_dims: Sequence[int],
    part_sizes: Sequence[int],
    seed: int = 0,
    step: int = 0,
    jitter: int = 0,
    in_full: bool = False,
) -> Outcome:
    """Runs the task on a batch. ``batch_dims`` has the batch dimension of each random site."""
    model = task.model
    inputs = [tensor.detach().clone() for tensor in inputs]  # the model may write into them
    draws = MillraceDraws(batch_dims, torch.tensor([seed, step, 0, sum(part_sizes)], device="cpu"))

    def step_model() -> Outcome:
        with draws, _NormalizeParts(part_sizes):
            output = task.signature.call(model, inputs)
            if task.purpose != "predict":
                output = loss = task.signature.loss(output, task.loss, inputs)
        parts = [part for part in _torch.tree_leaves(output) if isinstance(part, Tensor)]
        result = Outcome([stand_ins.load(part.detach()) for part in parts])
        if task.training:
            add_gradients(task, loss, result, in_full)
            result.buffers = {name: buffer.detach() for name, buffer in model.named_buffers()}
        return result

    with (
        host.users_default_device(),
        stand_ins.lending(model.parameters()),
        state.borrowed(model, task.training),
        autocast.disabled(),
    ):
        state.copy_buffers(model)
        with jittered(jitter):
            return step_model()
