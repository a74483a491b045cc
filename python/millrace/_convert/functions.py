"""The PyTorch functions that a trace rejects, or replaces because they would fix a size or read a value."""

import math
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor
from torch._subclasses.fake_tensor import FakeTensor
from torch.nn import functional
from torch.overrides import TorchFunctionMode

from . import operators, state
from .recorder import Recorder


class Functions(TorchFunctionMode):
    """Also tells the model's own code from PyTorch's, which runs inside this mode's calls."""

    def __init__(self, recorder: Recorder, observe: Callable[[Any, Any, Any], None]) -> None:
        """``observe`` first sees each function with its arguments."""
        super().__init__()
        self._recorder = recorder
        self._observe = observe

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        recorder, symbols = self._recorder, self._recorder.symbols
        self._observe(func, args, kwargs or {})
        if func in (Tensor.numpy, Tensor.__array__):
            raise recorder.reject("it passes a tensor to NumPy", "compute with PyTorch's operators")
        if func in (Tensor.backward, torch.autograd.grad, torch.autograd.backward):
            raise recorder.reject("it differentiates inside the forward pass", "remove that term")
        if func == Tensor.data.__set__:  # type: ignore[attr-defined]
            raise recorder.reject("it assigns to a tensor's data", "update a buffer with copy_")
        if isinstance(func, torch._ops.HigherOrderOperator):
            raise recorder.reject(f"it uses the control-flow operator {func.__name__}", "use torch.where")
        if func is Tensor.tolist:
            return recorder.read(args[0]).tolist()
        recorder.function += 1
        with state.patched(symbols, "in_model_code", False):
            if func in operators.RECURRENT:
                return operators.recurrent(recorder.path, operators.RECURRENT[func], *args)
            if func is torch.cdist:  # its guards only choose an algorithm
                with symbols.suppress_guards():
                    return func(*args, **(kwargs or {}))
            return _REPLACEMENTS.get(func, func)(*args, **(kwargs or {}))


def _single(size: Any) -> Any:
    return size[0] if isinstance(size, tuple | list) and size else size


def _max_pool1d(
    x: Tensor, kernel_size: Any, stride: Any = None, padding: Any = 0, dilation: Any = 1, **options: Any
) -> Any:
    kernel_size, stride, padding, dilation = map(
        _single, (kernel_size, stride or kernel_size, padding, dilation)
    )
    if str(kernel_size) == str(x.shape[-1]) and (padding, dilation) == (0, 1):
        return x.max(-1, keepdim=True).values
    window = (1, kernel_size), (1, stride), (0, padding), (1, dilation)
    return functional.max_pool2d(x.unsqueeze(-2), *window, **options).squeeze(-2)


def _tensor(data: Any, *args: Any, **options: Any) -> Tensor:
    if not isinstance(data, torch.SymInt):
        return torch.tensor(data, *args, **options)
    return torch.scalar_tensor(data, dtype=options.get("dtype") or torch.int64)


def _gaussian_nll_loss(*args: Any, **options: Any) -> Tensor:
    with state.patched(torch, "any", lambda negative: False):  # only its assertion on the variance
        return functional.gaussian_nll_loss(*args, **options)


_REPLACEMENTS: dict[Any, Callable[..., Any]] = {
    functional.gaussian_nll_loss: _gaussian_nll_loss,
    functional.max_pool1d: _max_pool1d,
    torch.tensor: _tensor,
    torch._assert: lambda condition, message: None,
}


def symbolic_len(sized: Any, original: Any = len) -> Any:
    """The builtin would turn the batch size into a plain number."""
    return sized.shape[0] if type(sized) is FakeTensor and sized.dim() else original(sized)


def symbolic_sqrt(number: Any, original: Any = math.sqrt) -> Any:
    symbolic = isinstance(number, torch.SymInt | torch.SymFloat)
    return torch.sym_sqrt(number) if symbolic else original(number)
