"""Compares one step of a model that Python calls with the same step in PyTorch alone."""

import traceback
from collections import defaultdict
from collections.abc import Callable
from typing import Any

import torch

from ... import _native, _torch
from ..._convert.ir import half
from ..._convert.module import state
from ..._parallel.reporting.report import Report
from ..._reports.verification import TOLERANCES, Verification
from .eager_model import EagerModel

TryStep = Callable[[], tuple[float, dict[str, torch.Tensor]]]  # returns the loss and the gradients
_HALF_ROUNDING = 16  # the tolerance of 16-bit weights, in units of their epsilon
_LEAST_SCALE = 1e-2  # of the model's largest gradient; a module's own may be rounding errors alone


class _Draws(_torch.DispatchMode):
    """Finds the modules that draw dropout masks, whether there are other draws, and 16-bit casts."""

    def __init__(self) -> None:
        super().__init__()
        self.dropping: set[torch.nn.Module] = set()
        self.has_others = False
        self.casts: set[torch.dtype] = set()  # as a model's own autocast makes

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        name = getattr(func, _torch.OPNAME, "")
        if name == "_to_copy" and (kwargs or {}).get("dtype") in half.DTYPES:
            self.casts.add(kwargs["dtype"])
        if name.startswith(("bernoulli", "native_dropout")):
            callers = (frame.f_locals.get("self") for frame, _ in traceback.walk_stack(None))
            self.dropping.update([each for each in callers if isinstance(each, torch.nn.Module)][:1])
        elif "attention" not in name and torch.Tag.nondeterministic_seeded in getattr(func, "tags", ()):
            self.has_others = True
        return func(*args, **(kwargs or {}))


def verify_attached(try_step: TryStep, eager: EagerModel, report: Report) -> Verification:
    backends: Any = torch.backends
    with _torch.restoring_fp32_precision():
        # The model may read these older flags, which raises if they disagree with the newer ones.
        backends.cuda.matmul.allow_tf32 = backends.cudnn.allow_tf32 = False
        result: Verification = _native.call_exactly(lambda: _compare(try_step, eager, report))
    return result


def _compare(try_step: TryStep, eager: EagerModel, report: Report) -> Verification:
    draws, turned_off = _Draws(), set[torch.nn.Module]()
    with eager.in_evaluation_mode(turned_off):
        while True:  # without these draws, LayerDrop skips other layers
            with state.patched(state.this_thread, "is_converting", True), draws:
                expected_loss, expected = try_step()
            if draws.dropping <= turned_off:
                break
            turned_off.update(draws.dropping)
        loss, gradients = try_step()
    dtypes = {each.dtype for each in eager.model.parameters() if each.is_floating_point()} | draws.casts
    coarsest = max(map(torch.finfo, dtypes or {torch.float32}), key=lambda info: info.eps)
    result = Verification(TOLERANCES.get(coarsest.dtype, _HALF_ROUNDING * coarsest.eps))
    result._note("the loss", abs(loss - expected_loss), abs(expected_loss))
    largest = {name: float(each.abs().max()) for name, each in expected.items() if each.numel()}
    scales = defaultdict[str, float](lambda: _LEAST_SCALE * max(largest.values(), default=0.0))
    for name, value in largest.items():
        scales[name.rpartition(".")[0]] = max(value, scales[name.rpartition(".")[0]])
    by_name = [(name, scales[name.rpartition(".")[0]]) for name in expected | gradients]
    result._compare("gradient", gradients, expected, by_name, {})
    ran = report.explanation()
    result.covered += [
        f"one step in {coarsest.dtype}: the loss and all gradients against the eager module",
        f"Python around converted submodules: {ran.native_share:.0%} of the forward FLOPs on the workers",
    ]
    result.not_covered += ["the update, which the optimizer's own step() makes", "buffer updates"]
    if draws.dropping:
        result.not_covered.append("dropout: the modules that apply it were in eval() on both sides")
    if draws.has_others:
        result.not_covered.append("other draws inside converted submodules, which would show as a difference")
    return result
