"""Intercepts PyTorch's functions, to reject some and to replace those that fix a size or read a value."""

import math
import sys
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional
from torch.overrides import TorchFunctionMode

from ... import _torch
from ..ir import operators, traits
from ..ir.graph import Value
from ..ir.traits import Trait
from ..module import state, threads
from ..module.device_view import is_model_code
from . import statements
from .recorder import Recorder


class Functions(TorchFunctionMode):
    """Intercepts the model's calls of PyTorch, and so tells the model's own code from PyTorch's."""

    def __init__(self, recorder: Recorder, observe: Callable[..., None]) -> None:
        """``observe`` first sees each function with its arguments."""
        super().__init__()
        self._recorder = recorder
        self._observe = observe
        self.failures: list[Exception] = []  # of PyTorch and of the converter; the model may catch them

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        try:
            return self._call(func, args, kwargs or {})
        except Exception as error:
            if not isinstance(error, AttributeError):  # as from hasattr
                self.failures.append(error)
            raise

    def _call(self, func: Callable[..., object], args: Sequence[Any], kwargs: Mapping[str, Any]) -> object:
        recorder, symbols = self._recorder, self._recorder.symbols
        self._observe(func, args, kwargs)
        if func in (Tensor.numpy, Tensor.__array__):
            raise recorder.reject("it passes a tensor to NumPy", "compute with PyTorch's operators")
        if func in (Tensor.backward, torch.autograd.grad, torch.autograd.backward):
            raise recorder.reject("it differentiates inside the forward pass", "remove that term")
        if func == Tensor.data.__set__:  # type: ignore[attr-defined]
            raise recorder.reject("it assigns to a tensor's data", "update a buffer with copy_")
        if isinstance(func, _torch.HigherOrderOperator):
            raise recorder.reject(f"it uses the control-flow operator {func.__name__}", "use torch.where")
        if func is Tensor.tolist:
            return recorder.read(args[0]).tolist()
        recorder.function += 1
        with state.patched(symbols, "in_model_code", False):
            if func in operators.RECURRENT:
                return operators.recurrent(recorder.path, operators.RECURRENT[func], *args)
            if func == Tensor.data.__get__:  # type: ignore[attr-defined]
                return recorder.data_of(args[0])
            if func in _CHECKING:
                return _CHECKING[func](recorder, *args, **kwargs)
            if func is torch.cdist:  # its guards only choose an algorithm
                with symbols.suppress_guards():
                    return func(*args, **kwargs)
            return _REPLACEMENTS.get(func, func)(*args, **kwargs)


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


def _tensor(data: object, *args: Any, **options: Any) -> Tensor:
    if not isinstance(data, torch.SymInt):
        return torch.tensor(data, *args, **options)
    return torch.scalar_tensor(data, dtype=options.get("dtype") or torch.int64)


def _gaussian_nll_loss(recorder: Recorder, *args: Any, **options: Any) -> Tensor:
    def forbid(negative: Tensor) -> bool:
        recorder.checks.forbid(recorder.value(negative), "gaussian_nll_loss gets a negative variance")
        return False

    with threads.replaced(torch, "any", forbid):
        return functional.gaussian_nll_loss(*args, **options)


def _assert(recorder: Recorder, condition: object, message: object) -> None:
    if isinstance(condition, Tensor):
        recorder.checks.require(recorder.value(condition), f"an assertion fails: {message}")
        return
    with state.patched(recorder.symbols, "in_model_code", True):
        if not condition:
            raise AssertionError(message)


def _one_hot(recorder: Recorder, input: Tensor, num_classes: int = -1) -> Tensor:
    result = functional.one_hot(input, num_classes)
    if not _has_chosen(recorder.value(input), num_classes):
        outside = (input < 0) | (input >= num_classes)
        recorder.checks.forbid(recorder.value(outside), "one_hot gets a class that is out of range")
    return result


def _has_chosen(indices: Value, count: int) -> bool:
    """Returns whether an operator has chosen them among ``count`` entries, as a router does."""
    node = indices.node
    if node is not None and traits.has(node.op, Trait.COPY):
        return _has_chosen(node.args[0], count)
    if node is None or node.name not in ("argmax", "topk") or node.results[-1] is not indices:
        return False
    shape, dim = node.args[0].shape, node.named["dim"]
    return bool(shape) and dim is not None and isinstance(count, int) and shape[dim] == count


def _quantile(function: Callable[..., Tensor]) -> Callable[..., Tensor]:
    """Checks ``q``, and checks for ties, whose gradient a trace would give to another element."""

    def checking(
        recorder: Recorder,
        input: Tensor,
        q: Tensor | float,
        dim: int | None = None,
        keepdim: bool = False,
        **options: str,
    ) -> Tensor:
        if isinstance(q, Tensor):
            recorder.checks.require(recorder.value((q >= 0) & (q <= 1)), "a quantile is not in [0, 1]")
        result = function(input, q, dim, keepdim, **options)
        if result.requires_grad and input.dim():
            dims = [each - input.dim() for each in range(input.dim())]
            for side in ("lower", "higher"):
                chosen = function(input, q, dim, True, interpolation=side)
                equal = (input == chosen).sum(dims if dim is None else dims[dim])
                recorder.checks.forbid(
                    recorder.value(equal > 1), "quantile chooses among equal elements", is_error=False
                )
        return result

    return checking


_REPLACEMENTS: dict[object, Callable[..., object]] = {
    functional.max_pool1d: _max_pool1d,
    torch.tensor: _tensor,
}
# These check values in a way that a trace does not show.
_CHECKING: dict[object, Callable[..., object]] = {
    functional.gaussian_nll_loss: _gaussian_nll_loss,
    functional.one_hot: _one_hot,
    _torch.assert_: _assert,
} | {
    each: _quantile(each) for each in (torch.quantile, torch.nanquantile, Tensor.quantile, Tensor.nanquantile)
}


def symbolic_text(kind: type[object]) -> Callable[[torch.SymInt], str]:
    """Makes a ``repr`` that gives a symbolic number's digits, and so fixes it, except in a message."""
    original = kind.__repr__

    def text(number: torch.SymInt) -> str:
        node, frame = number.node, sys._getframe(1)
        in_model = getattr(getattr(node, "shape_env", None), "in_model_code", False)
        if in_model and is_model_code(frame) and not statements.builds_message(frame):
            return repr(node.pytype(number))
        return str(original(number))

    return text


def symbolic_len(sized: Any, original: Any = len) -> Any:
    """Replaces ``len``, which would turn the batch size into a plain number."""
    return sized.shape[0] if type(sized) is _torch.FakeTensor and sized.dim() else original(sized)


def symbolic_sqrt(number: Any, original: Any = math.sqrt) -> Any:
    symbolic = isinstance(number, torch.SymInt | torch.SymFloat)
    return torch.sym_sqrt(number) if symbolic else original(number)
