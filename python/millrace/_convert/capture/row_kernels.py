"""Keeps TRL's Triton kernels in a conversion for a GPU.

Triton cannot run on fake tensors or host copies, so the conversion takes TRL's branch for other devices. That
calls a plain form of each kernel, which treats each row by itself. A trace records such a call as
``millrace::row_kernel``, which runs the kernel on a GPU, and the plain form in the checks.
"""

import contextlib
import functools
import inspect
import json
import sys
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from ... import _torch
from ..ir.operators import millrace
from ..module import state, threads

OPERATOR = "millrace::row_kernel"

_LIBRARY, _SWITCH = "trl.kernels.chunked_logprob", "_TRITON_AVAILABLE"
_OTHER_OPTIONS = ("HAS_SUPPORT", "HAS_SCORE", "HAS_SCORE_GRAD")  # without these, `unused` tensors are unused
_STRIDES = {"tile_stride": "tile", "support_mask_stride": "support_mask"}


@dataclass(frozen=True)
class _RowKernel:
    """Names a kernel and all its tensor parameters, which are those of its plain form."""

    name: str
    written: str
    read: str
    unused: str
    gradients: dict[str, str]  # in which its result is linear, each with the option that makes it read them
    divides_columns: bool  # among its programs


_KERNELS = {  # by the name of the plain form
    "_forward_tile": _RowKernel(
        "_forward_kernel",
        written="running_max sum_exp other_sum_exp x_sum_exp sq_sum_exp z_sum max_before_target target_logit",
        read="tile targets",
        unused="support_other_sum_exp support_mask support_sum_exp support_max score_max score_sum "
        "score_argmax",
        gradients={},
        divides_columns=False,
    ),
    "_backward_tile": _RowKernel(
        "_backward_kernel",
        written="tile",
        read="targets log_z logprobs entropy",
        unused="support_log_z support_mask score_max score_log_z score_argmax grad_score_sum "
        "grad_score_other",
        gradients={"grad_logprobs": "HAS_LOGPROB_GRAD", "grad_entropy": "HAS_ENTROPY_GRAD"},
        divides_columns=True,
    ),
}
_plain_forms: dict[str, Callable[..., None]] = {}


class TritonSwitch:
    """Stands for TRL's flag that Triton is installed. It is false, and notes that it was asked."""

    was_asked = False

    def __bool__(self) -> bool:
        self.was_asked = True
        return False


@contextlib.contextmanager
def without_triton(switch: TritonSwitch, keeps_kernels: bool) -> Iterator[None]:
    """Makes TRL call its plain forms. Traces record those as the operator if it ``keeps_kernels``."""
    library = sys.modules.get(_LIBRARY)
    with contextlib.ExitStack() as stack:
        if getattr(library, _SWITCH, False) is True:
            stack.enter_context(threads.one_at_a_time())
            stack.enter_context(state.patched(library, _SWITCH, switch))
            for name, kernel in _KERNELS.items():
                if keeps_kernels and hasattr(library, name) and hasattr(library, kernel.name):
                    _plain_forms[name] = getattr(library, name)
                    stack.enter_context(threads.replaced(library, name, functools.partial(_record, name)))
        yield


def _record(name: str, *args: object, **kwargs: object) -> None:
    """Calls the operator, or the plain form if these are not the arguments that the table describes."""
    plain, kernel = _plain_forms[name], _KERNELS[name]
    given = inspect.signature(plain).bind(*args, **kwargs).arguments
    tensors = {key: each for key, each in given.items() if isinstance(each, Tensor)}
    numbers = {key: each for key, each in given.items() if key not in tensors and key not in _STRIDES}
    written, read = kernel.written.split(), kernel.read.split()
    if (
        tensors.keys() != {*written, *read, *kernel.unused.split(), *kernel.gradients}
        or not isinstance(tensors["tile"], _torch.FakeTensor)
        or not all(type(each) in (bool, int, float) for each in numbers.values())
        or any(map(numbers.get, _OTHER_OPTIONS))
    ):
        plain(*args, **kwargs)
        return
    groups = [written, read, [key for key, option in kernel.gradients.items() if numbers[option]]]
    options = json.dumps({"tensors": groups, "numbers": numbers, "positional": len(args)})
    results = millrace.row_kernel(*([tensors[key] for key in group] for group in groups), name, options)
    for key, result in zip(written, results, strict=True):
        tensors[key].copy_(result)


@torch.no_grad()
def _run(
    written: list[Tensor], read: list[Tensor], gradients: list[Tensor], name: str, options: str
) -> list[Tensor]:
    plain, kernel, fields = _plain_forms[name], _KERNELS[name], json.loads(options)
    results = [each.clone(memory_format=torch.contiguous_format) for each in written]
    operands = [*results, *(each.contiguous() for each in (*read, *gradients))]
    names = [key for group in fields["tensors"] for key in group]
    given: dict[str, Any] = dict(zip(names, operands, strict=True)) | fields["numbers"]
    tile, order = given["tile"], list(inspect.signature(plain).parameters)
    scratch = tile.new_zeros(len(tile), dtype=torch.float32)
    given |= {key: given.get(of, scratch).stride(0) for key, of in _STRIDES.items()}
    args = [given.get(key, scratch) for key in order[: fields["positional"]]]
    kwargs = {key: given.get(key, scratch) for key in order[fields["positional"] :]}
    if not tile.is_cuda:
        plain(*args, **kwargs)
        return results
    blocks = [-(-given["n_cols"] // given["BLOCK_SIZE"])] if kernel.divides_columns else []
    with torch.cuda.device(tile.device):
        launch = getattr(sys.modules[_LIBRARY], kernel.name)[(len(tile), *blocks)]
        launch(*args, enable_fp_fusion=False, **kwargs)
    return results


def _fake(written: list[Tensor], *_: object) -> list[Tensor]:
    return [each.new_empty(each.shape) for each in written]


torch.library.impl(OPERATOR, "CompositeExplicitAutograd", _run)
torch.library.register_fake(OPERATOR, _fake)
