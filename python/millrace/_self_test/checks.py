"""The checks of ``millrace doctor --self-test`` that convert a model."""

import contextlib
import copy
import faulthandler
import functools
import os
import statistics
import subprocess
import sys
import tempfile
import warnings
from collections.abc import Callable, Iterator

import torch
from torch import Tensor, nn
from torch.nn import functional

from .. import _native
from .._api.explain import explain
from .._api.trainer import Trainer
from .._parallel import parallelize, release
from .._script.devices import idle_time
from .scripts import check_lora, check_readme_script, describe_libraries

Batch = tuple[Tensor, Tensor]

_DEADLINE_S = 900
_STEPS, _ROUNDS = 4, 5
# Of the largest weight change. Float32 rounds a weight of 1 by about 1e-7, and changes are above 1e-2.
_TOLERANCE = 1e-3
_HEAD_WIDTH = 32


class _AttentionBlock(nn.Module):
    def __init__(self, width: int, dropout: float) -> None:
        super().__init__()
        self.project = nn.Sequential(nn.LayerNorm(width), nn.Linear(width, 3 * width))
        self.mix = nn.Linear(width, width)
        self.mlp = nn.Sequential(
            nn.LayerNorm(width),
            nn.Linear(width, 4 * width),
            nn.GELU(),
            nn.Linear(4 * width, width),
            nn.Dropout(dropout),
        )

    def forward(self, x: Tensor) -> Tensor:
        query, key, value = self.project(x).unflatten(2, (-1, _HEAD_WIDTH)).transpose(1, 2).chunk(3, 1)
        attended = functional.scaled_dot_product_attention(query, key, value, is_causal=True)
        x = x + self.mix(attended.transpose(1, 2).flatten(2))
        return torch.add(x, self.mlp(x))


def _transformer(
    device: torch.device, width: int = 64, blocks: int = 2, dropout: float = 0
) -> tuple[nn.Module, Batch]:
    words = 4 * width
    layers = [_AttentionBlock(width, dropout) for _ in range(blocks)]
    model = nn.Sequential(nn.Embedding(words, width), *layers, nn.Linear(width, words))
    tokens, targets = torch.randint(words, (2, 8, width // 2)).to(device)
    return model.to(device), (tokens, targets)


def _convolutional(device: torch.device) -> tuple[nn.Module, Batch]:
    model = nn.Sequential(
        nn.Conv2d(3, 8, 3), nn.BatchNorm2d(8), nn.SiLU(), nn.AvgPool2d(2), nn.Flatten(), nn.Linear(72, 5)
    )
    return model.to(device), (torch.randn(8, 3, 8, 8).to(device), torch.randint(5, (8,)).to(device))


def _loss(scores: Tensor, target: Tensor) -> Tensor:
    return functional.cross_entropy(scores.flatten(0, -2), target.flatten())


def _sgd(model: nn.Module) -> torch.optim.Optimizer:
    return torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)


def _step(model: nn.Module, optimizer: torch.optim.Optimizer, batch: Batch) -> float:
    optimizer.zero_grad()
    loss = _loss(model(batch[0]), batch[1])
    torch.autograd.backward(loss)
    optimizer.step()
    return loss.item()  # as Trainer.step does


def _trainer(model: nn.Module, optimizer: torch.optim.Optimizer, processes: int = 1) -> Trainer:
    return Trainer(
        model,
        optimizer,
        loss=_loss,
        parallel={"replicas": processes},
        train={"fallback": "error"},
        processes=processes,
        verbose=False,
    )


def _weights(model: nn.Module) -> Tensor:
    return torch.cat([parameter.detach().flatten() for parameter in model.parameters()])


@contextlib.contextmanager
def _compared(model: nn.Module, batch: Batch, differences: list[float]) -> Iterator[None]:
    """The block trains the model for ``_STEPS`` steps, and must end where eager PyTorch does."""
    torch.backends.cuda.matmul.allow_tf32 = torch.backends.cudnn.allow_tf32 = False
    reference = copy.deepcopy(model)
    optimizer = _sgd(reference)
    for _ in range(_STEPS):
        _step(reference, optimizer, batch)
    change = (_weights(reference) - _weights(model)).abs().max()
    yield
    differences.append(float((_weights(reference) - _weights(model)).abs().max() / change))
    if not differences[-1] <= _TOLERANCE:
        raise ArithmeticError(
            f"updates differ from eager PyTorch's by {differences[-1]:.2g}; the tolerance is {_TOLERANCE:g}"
        )


def _check_trainer(device: torch.device, processes: int = 1) -> str:
    differences: list[float] = []
    for model, batch in (_transformer(device), _convolutional(device)):
        with _compared(model, batch, differences), _trainer(model, _sgd(model), processes) as trainer:
            for _ in range(_STEPS):
                trainer.step(batch)
    return f"a transformer and a CNN differ from eager PyTorch by at most {max(differences):.2g}"


def _check_parallelize(device: torch.device, rows: slice = slice(None)) -> str:
    differences: list[float] = []
    model, batch = _transformer(device)
    with _compared(model, batch, differences):
        parallelize(
            model, parallel={"workers": 1, "microbatches": 2}, train={"fallback": "error"}, verbose=False
        )
        optimizer = _sgd(model)
        for _ in range(_STEPS):
            _step(model, optimizer, (batch[0][rows], batch[1][rows]))
        release(model)
    return f"a transformer differs from eager PyTorch by {differences[0]:.2g}"


def _check_placed(device: torch.device, hosts: list[str] | None) -> str:
    """Trains a model that starts on the CPU, on two GPUs of this process or of two. It ends on the CPU."""
    differences: list[float] = []
    model, batch = _transformer(torch.device("cpu"), blocks=4)
    gpus = [f"{device.type}:{index}" for index in range(1 if hosts else 2)]
    with _compared(model, batch, differences):
        devices = ["cpu"] if device.type == "cpu" else gpus
        # The default planner may prefer replicas, or one GPU.
        parallelize(model, hosts=hosts, devices=devices, parallel={"plan": "placement"}, verbose=False)
        optimizer = _sgd(model)
        for _ in range(_STEPS):
            _step(model, optimizer, batch)
        plan = explain(model)
        hook = nn.modules.module.register_module_forward_hook(lambda *_: None)  # keeps calls in Python
        with hook, torch.no_grad(), warnings.catch_warnings():
            warnings.simplefilter("ignore")
            in_python = model(batch[0])
        release(model)
    torch.testing.assert_close(in_python, model(batch[0]), rtol=_TOLERANCE, atol=_TOLERANCE)
    if plan.stages < 2 or plan.native_share < 1:
        raise RuntimeError("the model has not run as a pipeline")
    return (
        f"a transformer in {plan.stages} stages differs from eager PyTorch on the CPU by {differences[0]:.2g}"
    )


def _check_dropout(device: torch.device) -> str:
    """The gradient of a recomputed layer must have the output's mask."""
    width, keep = 256, 0.75
    linear = nn.Linear(width, width)
    model = nn.Sequential(linear, nn.Dropout(1 - keep)).to(device)
    inputs = torch.eye(width).to(device)
    scaled = linear(inputs).detach() / keep
    layout = {"workers": 1, "microbatches": 2, "recompute": "layer"}
    parallelize(model, parallel=layout, train={"fallback": "error"}, verbose=False)
    output = model(inputs)
    output.sum().backward()
    release(model)
    kept = output.ne(0).float()
    for found, expected in ((output, scaled * kept), (linear.weight.grad, kept.T / keep)):
        torch.testing.assert_close(found, expected, rtol=_TOLERANCE, atol=_TOLERANCE)
    if abs((share := float(kept.mean())) - keep) > 0.02:  # over ten standard deviations
        raise ArithmeticError(f"dropout keeps {share:.1%} of the elements, not {keep:.0%}")
    if torch.equal(*kept.chunk(2)):
        raise ArithmeticError("two microbatches have the same mask")
    return f"dropout keeps {share:.1%} of the elements, and the same ones when recomputed"


def _check_module_memory(device: torch.device) -> str:
    model, batch = _transformer(device)
    weight = max(model.parameters(), key=Tensor.numel)

    def is_in_gpu_memory() -> bool:
        segments = torch.cuda.memory_snapshot()  # type: ignore[no-untyped-call, unused-ignore]
        return any(0 <= weight.data_ptr() - each["address"] < each["total_size"] for each in segments)

    with _trainer(model, _sgd(model)) as trainer:
        trainer.step(batch)
        if is_in_gpu_memory():
            raise MemoryError("the module's weights take GPU memory beside the trainer's copy")
    if not is_in_gpu_memory():
        raise MemoryError("the module's weights have not returned to the GPU")
    return "a module's weights leave the GPU's memory while a trainer is open"


def _check_torchrun(device: torch.device) -> str:
    """Starts itself in two processes, which each pass half of the batch."""
    started_by, rank, _ = _native.find_launcher()
    if started_by != "torchrun":
        launcher = ["torch.distributed.run", "--standalone", "--local-addr=127.0.0.1", "--nproc-per-node=2"]
        script = ["millrace._self_test", "parallelize-torchrun", device.type]
        if subprocess.run([sys.executable, "-m", *launcher, "-m", *script], stdout=sys.stderr).returncode:
            raise RuntimeError("a process under torchrun has failed")
        return "two processes average their gradients"
    if device.type == "cuda":
        torch.cuda.set_device(rank)
    return _check_parallelize(device, slice(rank, None, 2))


def _check_speed(device: torch.device) -> str:
    """A measurement: being slower is no failure."""
    width, blocks = (64, 2) if device.type == "cpu" else (512, 6)
    model, batch = _transformer(device, width, blocks, dropout=0.1)
    eager = copy.deepcopy(model)
    optimizer = torch.optim.AdamW(eager.parameters(), fused=True)

    def milliseconds(step: Callable[[], float]) -> float:
        start = idle_time(device)
        for _ in range(_STEPS):
            step()
        return 1000 * (idle_time(device) - start) / _STEPS

    with _trainer(model, torch.optim.AdamW(model.parameters())) as trainer:
        rounds = [
            (milliseconds(lambda: trainer.step(batch)), milliseconds(lambda: _step(eager, optimizer, batch)))
            for _ in range(1 + _ROUNDS)  # the first converts and warms up
        ]
    ours, theirs = map(statistics.median, zip(*rounds[1:], strict=True))
    return (
        f"{ours:.1f} ms per step, eager PyTorch {theirs:.1f} ms: {theirs / ours:.2f}x as fast "
        f"({blocks} blocks of width {width}, {batch[0].numel()} tokens, float32, AdamW)"
    )


_CHECKS: dict[str, Callable[[torch.device], str]] = {
    "libraries": describe_libraries,
    "converted": _check_trainer,
    "converted-processes": functools.partial(_check_trainer, processes=2),
    "converted-dropout": _check_dropout,
    "parallelize": _check_parallelize,
    "parallelize-devices": functools.partial(_check_placed, hosts=None),
    "parallelize-hosts": functools.partial(_check_placed, hosts=["localhost"] * 2),
    "parallelize-torchrun": _check_torchrun,
    "module-memory": _check_module_memory,
    "readme-script": check_readme_script,
    "lora": check_lora,
    "speed": _check_speed,
}


def main(check: str, device: str) -> None:
    faulthandler.dump_traceback_later(_DEADLINE_S, exit=True)
    torch.manual_seed(1)
    with tempfile.TemporaryDirectory() as folder:
        os.chdir(folder)
        try:
            print(_CHECKS[check](torch.device(device)))
        except Exception as error:
            print(f"{type(error).__name__}: {error}".splitlines()[0])
            raise
