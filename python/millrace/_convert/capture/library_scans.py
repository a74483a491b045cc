"""Records Transformers' scans of linear attention and of state-space layers as one operator each.

Its own forms loop over chunks or tokens. A trace of them would be long and slow, and hold for one length.
The functions here take the same arguments. The check compares each trace with the library's own form.
"""

import contextlib
import functools
import inspect
import sys
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch import Tensor
from torch.nn import Module, functional

from ... import _torch
from ..ir import half, scans  # noqa: F401
from ..ir.operators import millrace, stopping_gradients
from ..module import autocast, threads
from .packages import package_of

_NORM_EPSILON = 1e-6
_PACKED_SEQUENCES = ("cu_seqlens", "seq_idx")  # the library raises for these


def _with_unit_rms(x: Tensor) -> Tensor:
    """Returns the unit vectors, times the root of their width. In this form it is fused as an RMS norm."""
    return x * torch.rsqrt(x.pow(2).mean(-1, keepdim=True) + _NORM_EPSILON / x.shape[-1])


def _delta_rule(
    query: Tensor,
    key: Tensor,
    value: Tensor,
    g: Tensor,
    beta: Tensor,
    chunk_size: int = 64,
    initial_state: Tensor | None = None,
    output_final_state: bool = False,
    use_qk_l2norm_in_kernel: bool = False,
    **ignored: object,
) -> tuple[Tensor, Tensor | None]:
    scale = key.shape[-1] ** -0.5
    if use_qk_l2norm_in_kernel:
        query, key = _with_unit_rms(query) * scale**2, _with_unit_rms(key) * scale
    else:
        query = query * scale
    log_decay = g if g.dim() == key.dim() else g.unsqueeze(-1)
    output, state, _ = stopping_gradients(
        millrace.linear_scan(query, key, value, log_decay, beta, initial_state)
    )
    return output, state if output_final_state else None


def _state_space_duality(
    hidden_states: Tensor,
    dt: Tensor,
    A: Tensor,
    B: Tensor,
    C: Tensor,
    chunk_size: int,
    D: Tensor | None = None,
    dt_bias: Tensor | None = None,
    initial_states: Tensor | None = None,
    dt_softplus: bool = False,
    dt_limit: tuple[float, float] = (0.0, float("inf")),
    return_final_states: bool = False,
    **ignored: object,
) -> Tensor | tuple[Tensor, Tensor]:
    step = dt if dt_bias is None else dt + dt_bias
    step = (functional.softplus(step) if dt_softplus else step).clamp(*dt_limit).unsqueeze(-1)
    first = None if initial_states is None else initial_states.transpose(2, 3)
    value, log_decay = hidden_states * step, A.unsqueeze(-1) * step
    output, state, _ = stopping_gradients(millrace.linear_scan(C, B, value, log_decay, None, first))
    if D is not None:
        output = output + D.unsqueeze(-1) * hidden_states
    return (output, state.transpose(2, 3)) if return_final_states else output


def _selective_scan(
    hidden_states: Tensor,
    dt: Tensor,
    A: Tensor,
    B: Tensor,
    C: Tensor,
    D: Tensor | None = None,
    z: Tensor | None = None,
    delta_bias: Tensor | None = None,
    delta_softplus: bool = False,
    return_last_state: bool = False,
    use_mambapy: bool = False,
    use_associative_scan: bool = False,
    **ignored: object,
) -> Tensor | tuple[Tensor, Tensor]:
    x, step, key, query = (each.transpose(1, 2) for each in (hidden_states, dt, B, C))
    step = step if delta_bias is None else step + delta_bias
    step = functional.softplus(step) if delta_softplus else step
    output, state = stopping_gradients(millrace.selective_scan(query, key, x * step, step, A.t()))
    if D is not None:
        output = output + x * D
    if z is not None:
        output = output * functional.silu(z.transpose(1, 2))
    output = output.transpose(1, 2)
    return (output, state.transpose(1, 2)) if return_last_state else output


_FORMS: dict[str, Callable[..., Any]] = {  # by the name of the library's function
    "torch_chunk_gated_delta_rule": _delta_rule,
    "chunk_kimi_delta_attention": _delta_rule,
    "mamba2_chunk_scan": _state_space_duality,
    "mamba_selective_scan": _selective_scan,
}


def _is_known(original: Any, own: Callable[..., object]) -> bool:
    """Whether it is Transformers' function, and has the same parameters and defaults."""
    if isinstance(original, Module):  # the package `kernels` wraps it, if that is installed
        original = inspect.getclosurevars(type(original).forward).nonlocals.get("func")
    if package_of(original) != "transformers" or not inspect.isfunction(original):
        return False
    theirs, ours = (
        [(each.name, each.default) for each in inspect.signature(function).parameters.values()]
        for function in (original, own)
    )
    return theirs[:-1] == ours[:-1]  # the last takes further keywords


def _library_functions(model: Module) -> Iterator[tuple[object, str]]:
    """Yields the Python module and the name of each scan that the model's classes may call."""
    for name in {kind.__module__ for each in set(map(type, model.modules())) for kind in each.__mro__}:
        variables = vars(sys.modules[name]) if name.startswith("transformers.models.") else {}
        for function in variables.keys() & _FORMS:
            if _is_known(variables[function], _FORMS[function]):
                yield sys.modules[name], function


def _call(name: str, original: Callable[..., Any], is_traced: bool, *args: Any, **kwargs: Any) -> object:
    """Runs a scan in float32. The library does too, apart from the products that autocast narrows."""
    tensors = [each for each in (*args, *kwargs.values()) if isinstance(each, Tensor)]
    is_packed = any(kwargs.get(option) is not None for option in _PACKED_SEQUENCES)
    if is_packed or any(each.dtype == torch.float64 for each in tensors):
        return original(*args, **kwargs)
    with autocast.disabled():
        wide_args, wide_kwargs = _torch.tree_map_only(Tensor, half.widened, (args, kwargs))
        result = (_FORMS[name] if is_traced else original)(*wide_args, **wide_kwargs)
    if _FORMS[name] is _delta_rule:  # the others return float32
        return result[0].to(tensors[0].dtype), result[1]
    return result


@contextlib.contextmanager
def replaced(model: Module, is_traced: bool) -> Iterator[None]:
    """Makes a trace record the operators, or makes an eager call run the library's forms in float32."""
    with contextlib.ExitStack() as stack:
        for owner, name in list(_library_functions(model)):
            call = functools.partial(_call, name, getattr(owner, name), is_traced)
            stack.enter_context(threads.replaced(owner, name, call))
        yield
