"""The model, the batches and the loop that the scripts share."""

import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
import transformers
from torch import Tensor

from ..shapes import Shape

LEARNING_RATE = 1e-4
_ASSUMED_BYTES_PER_S = 125e6
_FREE_SHARE = 0.8  # of the machine's memory, which the hosts divide

Setup = dict[str, Any]
Report = Callable[..., object]  # sends its keyword arguments, and returns the message of the next turn
Script = Callable[[Setup, Report], None]


def llama_config(shape: Shape) -> Any:
    sizes: dict[str, Any] = {
        "num_hidden_layers": shape.blocks,
        "hidden_size": shape.width,
        "intermediate_size": shape.inner_width,
        "num_attention_heads": shape.heads,
        "num_key_value_heads": shape.key_heads,
        "vocab_size": shape.vocabulary,
        "tie_word_embeddings": shape.is_tied,
    }
    return transformers.LlamaConfig(**sizes)


def llama(shape: Shape) -> Any:
    torch.manual_seed(0)
    kind: Any = transformers.LlamaForCausalLM
    return kind(llama_config(shape))


def parallelized(model: Any, setup: Setup) -> Any:
    """The setup's ``speeds``, one per host, take the place of all measurements of the hosts."""
    import millrace

    parallel = dict(setup.get("parallel", {}))
    if speeds := setup.get("speeds"):
        level = f"size = {len(speeds)}\nbandwidth_bytes_per_s = {_ASSUMED_BYTES_PER_S}"
        memory = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") * _FREE_SHARE // len(speeds)
        device = f"relative_speed = {speeds}\nmemory_bytes = {memory}"
        Path("cluster.toml").write_text(f"[device]\n{device}\n[[level]]\n{level}\n")
        parallel["cluster"] = "cluster.toml"
    return millrace.parallelize(model, parallel=parallel)


def lora_config(rank: int = 8, task: str = "CAUSAL_LM") -> Any:
    import peft

    return peft.LoraConfig(r=rank, lora_alpha=rank, target_modules="all-linear", task_type=task)


def tokens(shape: Shape, step: int) -> Tensor:
    """Few tokens occur, so that the loss falls quickly, and shows a wrong update."""
    generator = torch.Generator().manual_seed(step)
    return torch.randint(3, shape.vocabulary // 16, (shape.samples, shape.length), generator=generator)


def await_workers(model: Any) -> None:
    """Reads a value of every block, so that the workers' queued updates count in this step."""
    vectors = (each for each in model.parameters() if each.ndim == 1)
    torch.stack([each.detach()[0] for each in vectors]).tolist()
