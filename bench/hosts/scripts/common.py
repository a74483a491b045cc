"""The model, the batches and the loop that the scripts share."""

from collections.abc import Callable
from typing import Any

import torch
import transformers
from torch import Tensor

from ..shapes import Shape

LEARNING_RATE = 1e-4

Setup = dict[str, Any]
Report = Callable[..., object]  # sends its keyword arguments, and returns the message of the next turn
Script = Callable[[Setup, Report], None]


def llama(shape: Shape) -> Any:
    torch.manual_seed(0)
    sizes: dict[str, Any] = {
        "num_hidden_layers": shape.blocks,
        "hidden_size": shape.width,
        "intermediate_size": shape.inner_width,
        "num_attention_heads": shape.heads,
        "num_key_value_heads": shape.key_heads,
        "vocab_size": shape.vocabulary,
        "tie_word_embeddings": True,
    }
    kind: Any = transformers.LlamaForCausalLM
    return kind(transformers.LlamaConfig(**sizes))


def lora_config() -> Any:
    import peft

    return peft.LoraConfig(r=8, target_modules="all-linear", task_type="CAUSAL_LM")


def tokens(shape: Shape, step: int) -> Tensor:
    """Few tokens occur, so that the loss falls quickly, and shows a wrong update."""
    generator = torch.Generator().manual_seed(step)
    return torch.randint(3, shape.vocabulary // 16, (shape.samples, shape.length), generator=generator)


def await_workers(model: Any) -> None:
    """Reads a value of every block, so that the workers' queued updates count in this step."""
    norms = (each for name, each in model.named_parameters() if "input_layernorm" in name)
    torch.stack([each.detach()[0] for each in norms]).tolist()
