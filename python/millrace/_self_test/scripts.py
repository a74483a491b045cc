"""The checks of ``millrace doctor --self-test`` that train a user's script with and without the line.

Their models have random weights, so that nothing is downloaded.
"""

import copy
import gc
import importlib
import importlib.metadata
import importlib.util
import platform
import statistics
from collections.abc import Callable
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from .._api.explain import explain
from .._parallel import parallelize, release
from .._script.devices import idle_time
from .._wording import byte_count

_WARM_STEPS, _TIMED_STEPS = 2, 5
_FAST_FLOPS_PER_S = 5e11  # a slower device gets a tiny model
_LIBRARIES = ("transformers", "peft", "trl", "accelerate", "bitsandbytes", "triton")

_Loss = Callable[[nn.Module, Tensor], Tensor]


class _Measured(NamedTuple):
    losses: list[float]
    step_s: float
    peak_bytes: int


def describe_libraries(device: torch.device) -> str:
    parts = [f"Python {platform.python_version()}", f"PyTorch {torch.__version__}"]
    parts += [f"{name} {importlib.metadata.version(name)}" for name in _LIBRARIES if _is_installed(name)]
    for gpu in _gpus(device):
        own = torch.cuda.get_device_properties(gpu)
        parts.append(f"{gpu} of capability {own.major}.{own.minor} with {byte_count(own.total_memory)}")
    return ", ".join(parts)


def check_readme_script(device: torch.device) -> str:
    """Trains the shape of distilgpt2 in the README's loop, without dropout."""
    if skipped := _why_skipped("transformers"):
        return skipped
    transformers: Any = importlib.import_module("transformers")
    is_fast = _is_fast(device)
    sizes = {"n_layer": 6} if is_fast else {"n_layer": 4, "n_embd": 64, "n_head": 4, "vocab_size": 256}
    dropout = dict.fromkeys(("resid_pdrop", "embd_pdrop", "attn_pdrop"), 0.0)
    config = transformers.GPT2Config(**sizes, **dropout, bos_token_id=0, eos_token_id=0)
    batches = torch.randint(config.vocab_size, (2, 8, 128 if is_fast else 16))
    model = transformers.GPT2LMHeadModel(config)
    found = _compare(model, lambda own, batch: own(batch, labels=batch).loss, batches, device, tolerance=1e-3)
    return f"{'distilgpt2' if is_fast else 'a tiny GPT-2'}, float32: {found}"


def check_lora(device: torch.device) -> str:
    """Trains adapters of a Llama as a trainer does: with a mask, and under autocast where a GPU has it."""
    if skipped := _why_skipped("transformers", "peft"):
        return skipped
    transformers: Any = importlib.import_module("transformers")
    peft: Any = importlib.import_module("peft")
    width, layers, words, length = (1024, 8, 32000, 256) if _is_fast(device) else (64, 4, 256, 16)
    config = transformers.LlamaConfig(
        vocab_size=words,
        hidden_size=width,
        intermediate_size=4 * width,
        num_hidden_layers=layers,
        num_attention_heads=width // 32,
        use_cache=False,
    )
    adapters = peft.LoraConfig(target_modules=["q_proj", "v_proj"], task_type="CAUSAL_LM")
    model = peft.get_peft_model(transformers.LlamaForCausalLM(config), adapters)
    gpus = _gpus(device)
    is_narrow = bool(gpus) and all(torch.cuda.get_device_capability(gpu) >= (8, 0) for gpu in gpus)

    def loss_of(own: nn.Module, batch: Tensor) -> Tensor:
        batch = batch.to(device)
        with torch.autocast(device.type, torch.bfloat16, enabled=is_narrow):
            loss: Tensor = own(input_ids=batch, attention_mask=torch.ones_like(batch), labels=batch).loss
        return loss

    batches = torch.randint(words, (2, 8, length))
    found = _compare(model, loss_of, batches, device, tolerance=1e-2 if is_narrow else 1e-3)
    return f"a Llama of {layers} x {width}, {'bfloat16' if is_narrow else 'float32'}: {found}"


def _is_installed(name: str) -> bool:
    return importlib.util.find_spec(name) is not None


def _why_skipped(*packages: str) -> str:
    missing = [name for name in packages if not _is_installed(name)]
    return f"skipped: needs `pip install {' '.join(missing)}`" if missing else ""


def _gpus(device: torch.device) -> list[torch.device]:
    if device.type == "cpu":
        return []
    indices = range(torch.cuda.device_count()) if device.index is None else [device.index]
    return [torch.device(device.type, index) for index in indices]


def _is_fast(device: torch.device) -> bool:
    side = 2048
    if device.type == "cpu":
        return False
    matrix = torch.ones(side, side, device=device)
    matrix.mm(matrix)
    start = idle_time(device)
    matrix.mm(matrix)
    return 2 * side**3 / (idle_time(device) - start) > _FAST_FLOPS_PER_S


def _train(model: nn.Module, loss_of: _Loss, batches: Tensor, device: torch.device) -> _Measured:
    """Adam's large epsilon keeps it from amplifying rounding. Batches return, so a wrong update shows."""
    trained = [each for each in model.train().parameters() if each.requires_grad]
    optimizer, gpus = torch.optim.AdamW(trained, lr=1e-3, eps=1e-4, fused=True), _gpus(device)
    losses, times_s = [], []
    for step in range(_WARM_STEPS + _TIMED_STEPS):
        if step == _WARM_STEPS:
            for gpu in gpus:
                torch.cuda.reset_peak_memory_stats(gpu)
        start = max(map(idle_time, gpus or [device]))
        loss = loss_of(model, batches[step % len(batches)])
        torch.autograd.backward(loss)
        optimizer.step()
        optimizer.zero_grad()
        losses.append(loss.item())
        times_s.append(max(map(idle_time, gpus or [device])) - start)
    peak_bytes = sum(map(torch.cuda.max_memory_allocated, gpus))
    return _Measured(losses, statistics.median(times_s[_WARM_STEPS:]), peak_bytes)


def _compare(
    model: nn.Module, loss_of: _Loss, batches: Tensor, device: torch.device, tolerance: float
) -> str:
    """Trains on one device without the line, and on all with it. Being slower is no failure."""
    plain = _train(
        copy.deepcopy(model).to(device), lambda own, b: loss_of(own, b.to(device)), batches, device
    )
    gc.collect()
    gpus = _gpus(device)
    parallelize(model, devices=("all" if device.index is None else gpus) if gpus else None, verbose=False)
    ours, plan = _train(model, loss_of, batches, device), explain(model)
    release(model)
    gap = max(abs(one / other - 1) for one, other in zip(ours.losses, plain.losses, strict=True))
    if not gap <= tolerance:
        raise ArithmeticError(f"losses differ from PyTorch's by {gap:.2g}; the tolerance is {tolerance:g}")
    if gpus and plan.native_share < 1:
        raise RuntimeError(f"it runs in Python: {next(iter(plan.fallbacks.values()), 'in part')}")
    parts = [
        f"losses differ by {gap:.2g}",
        f"{1000 * ours.step_s:.1f} ms per step with the line, {1000 * plain.step_s:.1f} ms without",
        f"stages {plan.stages}, microbatches {plan.microbatches}",
    ]
    if gpus:
        parts.append(
            f"peak memory {byte_count(ours.peak_bytes)} with it, {byte_count(plain.peak_bytes)} without"
        )
    return "; ".join(parts)
