"""Counts the FLOPs of eager code by the formulas of converted graphs."""

from typing import Any

import torch
from torch import Tensor

from ... import _torch
from ..._convert.ir import sizes
from ..._convert.ir.graph import Node, Value, bind, flops, leaves


class FlopCounter(_torch.DispatchMode):
    def __init__(self) -> None:
        super().__init__()
        self.flops = 0

    @classmethod
    def ignore_compile_internals(cls) -> bool:
        return True

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs, name = kwargs or {}, getattr(func, _torch.OPNAME, "")
        if name in ("linear", "matmul") or name.startswith("conv"):  # inference mode leaves them whole
            with self:
                if (
                    not args[0].is_nested
                    and (result := func.decompose(*args, **kwargs)) is not NotImplemented
                ):
                    return result
        result = func(*args, **kwargs)
        first = next(leaves(result), None)
        if name == "mkldnn_rnn_layer":
            self.flops += 2 * args[0].shape[:2].numel() * (args[1].numel() + args[2].numel())
        elif name and func.namespace == "aten" and isinstance(first, Tensor) and _are_dense(first, *args):
            node = Node(func, bind(func, args, kwargs), [Value(first.dtype, first.shape)])
            self.flops += sizes.evaluate(flops(node), {})
        return result


def _are_dense(*args: object) -> bool:
    return all(arg.layout == torch.strided and not arg.is_nested for arg in args if isinstance(arg, Tensor))
