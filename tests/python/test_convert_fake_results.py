"""The tracer's cache and shape rules give the results of PyTorch's fake tensors."""

import pytest
import torch
from torch._dispatch.python import enable_python_dispatcher

from millrace._convert.capture.symbolic import Symbols
from millrace._convert.ir.graph import aten, bind, invoke, leaves


def described(result):
    return [(each.dtype, str(each.shape), str(each.stride())) for each in leaves(result)]


def test_first_and_repeated_results_equal_pytorchs():
    symbols = Symbols({"B": 3, "T": 7})
    x, channels = symbols.empty(["B", 4, "T"], torch.float32), symbols.empty([4], torch.float32)
    integers, transposed = symbols.empty(["T"], torch.int64), symbols.empty(["B", "T", 4], torch.float32).mT
    batch, length = symbols.size("B"), symbols.size("T")
    rows, square = symbols.empty(["B", 4], torch.float32), symbols.empty([4, 4], torch.float32)
    moments, by_group = symbols.empty(["B", 1], torch.float32), symbols.empty(["B", 2], torch.float32)
    for op, *args in [
        (aten.view.default, x, [batch * 2, 2, length]),
        (aten._unsafe_view.default, x, [-1, length]),
        (aten.view.default, transposed, [batch, 2, 2, length]),
        (aten.mm.default, rows.t(), rows),
        (aten.addmm.default, channels, rows, square.t()),
        (aten.addmm.default, rows, rows, square),
        (aten.native_layer_norm.default, rows, [4], channels, None, 1e-5),
        (
            aten.native_layer_norm_backward.default,
            rows,
            rows,
            [4],
            moments,
            moments,
            channels,
            channels,
            [True] * 3,
        ),
        (aten.native_group_norm.default, x, channels, channels, batch, 4, length, 2, 1e-5),
        (
            aten.native_group_norm_backward.default,
            x,
            x,
            by_group,
            by_group,
            channels,
            batch,
            4,
            length,
            2,
            [True] * 3,
        ),
        (aten.mul.Tensor, symbols.empty([4, 1], torch.float32), x),
        (aten.mul.Tensor, symbols.empty([4, 1], torch.float64), x),
        (aten.mul.Tensor, integers, 2),
        (aten.mul.Tensor, integers, 2.0),
        (aten.silu_backward.default, x, x),
        (aten.neg.default, x),
        (aten.neg.default, transposed),
        (aten.add.Tensor, symbols.empty(["B", 9, "T"], torch.float32).narrow(1, 2, 4), x),
        (aten.add.Tensor, transposed, x),
        (aten.neg.default, channels.expand(batch, 4)),
        (aten.split.Tensor, x, 3, 1),
        (aten._native_batch_norm_legit_functional.default, x, *[channels] * 4, True, 0.1, 1e-5),
        (aten.native_batch_norm_backward.default, x, x, *[channels] * 5, True, 1e-5, [True] * 3),
    ]:
        with symbols.mode, enable_python_dispatcher():
            expected = described(invoke(op, bind(op, args, {})))
        for _ in range(2):
            assert described(symbols.fakes.call(op, bind(op, args, {}))) == expected, op


def test_operands_of_other_sizes_get_a_guard_or_an_error():
    symbols = Symbols({"B": 3, "T": 3})
    by_batch, by_length, fixed = (symbols.empty([size], torch.float32) for size in ("B", "T", 5))
    symbols.fakes.call(aten.mul.Tensor, [by_batch, by_length])
    assert [{*condition} for condition in symbols.conditions()] == [{"eq", "B", "T"}]
    with pytest.raises(RuntimeError):
        symbols.fakes.call(aten.mul.Tensor, [by_batch, fixed])


def test_equal_results_count_their_writes_separately():
    symbols = Symbols({"B": 3})
    one, other = (symbols.empty(["B"], torch.float32) for _ in range(2))
    one.add_(1)
    assert (one._version, other._version) == (1, 0)
