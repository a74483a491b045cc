"""What a model costs and how fast this machine multiplies matrices: the two sides of the limit."""

import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import accumulate
from typing import Any

import torch
from torch.nn.attention import SDPBackend, sdpa_kernel
from torch.utils.flop_counter import FlopCounterMode

from .tasks import Task, make_task, trained_parameters
from .workloads import Workload

MATRIX_SIZE = 2048
MATMUL_SECONDS = 0.7  # for each library and each way to use the cores


def _convolution_gradients(
    gradient: torch.Size, _: torch.Size, weight: torch.Size, *rest: Any, **__: Any
) -> int:
    """The input's and the weight's each cost what the output did, with any number of groups."""
    wanted: list[bool] = rest[-1]
    return 2 * gradient.numel() * weight[1:].numel() * sum(wanted[:2])


def flops_per_sample(task: Task) -> float:
    """Of the products in a forward and backward pass, with direct convolutions and unmasked attention."""
    samples = 2  # batch norm needs more than one
    batches = sorted(task.batches(), key=lambda batch: sum(map(torch.numel, batch)))
    typical = [column[:samples] for column in batches[len(batches) // 2]]
    # The counter does not see into oneDNN's LSTM, and would count what fused attention recomputes.
    with (
        torch.backends.mkldnn.flags(enabled=False, allow_tf32=None),
        sdpa_kernel(SDPBackend.MATH),
        FlopCounterMode(
            display=False, custom_mapping={torch.ops.aten.convolution_backward: _convolution_gradients}
        ) as counter,
    ):
        task(*typical).backward()
    return float(counter.get_total_flops()) / samples


def block_seconds(task: Task, samples: int) -> list[float]:
    """The CPU time of each block's forward and backward pass. The last includes the loss."""
    x, target = task.batch(samples)
    blocks, seconds = task.blocks(), []
    for block in blocks:
        start = time.thread_time()
        y = block(x)
        if block is blocks[-1]:
            y = task.loss(y, target)
        y.backward(torch.ones_like(y))
        seconds.append(time.thread_time() - start)
        x = y.detach().requires_grad_()
    return seconds


def balanced_cut(seconds: list[float]) -> int:
    """The number of blocks in the first of two stages that makes the slower stage fastest."""
    *firsts, total = accumulate(seconds)
    slower = [max(first, total - first) for first in firsts]
    return 1 + slower.index(min(slower))


def describe_model(workload: Workload, microbatches: int) -> dict[str, float]:
    """The fields of results.ModelCosts."""
    torch.set_num_threads(1)
    task = make_task(workload)
    flops = flops_per_sample(task)
    passes = [block_seconds(task, workload.batch // microbatches) for _ in range(2) if workload.has_pipeline]
    return {
        "parameters": sum(parameter.numel() for parameter in trained_parameters(task)),
        "flops_per_sample": flops,
        "cut": balanced_cut([min(times) for times in zip(*passes, strict=True)]) if passes else 0,
    }


def _product_rate(library: str, threads: int) -> float:
    """The FLOP/s of the fastest of several products."""
    torch.set_num_threads(threads)
    a, b = torch.randn(MATRIX_SIZE, MATRIX_SIZE), torch.randn(MATRIX_SIZE, MATRIX_SIZE)
    product: Callable[[], object] = partial(torch.mm, a, b, out=torch.empty_like(a))
    if library == "onednn":
        product = partial(torch.nn.functional.linear, a.to_mkldnn(), b.to_mkldnn())
    seconds: list[float] = []
    while len(seconds) < 3 or sum(seconds) < MATMUL_SECONDS:
        start = time.perf_counter()
        product()
        seconds.append(time.perf_counter() - start)
    return 2 * MATRIX_SIZE**3 / min(seconds)


def matmul_flops_per_s(cores: int) -> float:
    """The best rate of PyTorch's BLAS and oneDNN, with one product on all cores or one on each."""
    rates = []
    has_onednn = torch.backends.mkldnn.is_available()  # type: ignore[no-untyped-call]
    for library in ["blas", "onednn"] if has_onednn else ["blas"]:
        rates.append(_product_rate(library, cores))
        with ThreadPoolExecutor(cores) as pool:
            # The slowest core, because another may have had its best product while the rest were idle.
            rates.append(cores * min(pool.map(_product_rate, [library] * cores, [1] * cores)))
    return max(rates)
