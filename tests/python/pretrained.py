"""Tiny folders from save_pretrained, and checks that load them through every entry point."""

import json
import warnings
from pathlib import Path

import torch
import transformers
from safetensors.torch import load_file
from training import on_meta, sgd, train_eagerly

import millrace

SIZES = {"hidden_size": 16, "intermediate_size": 24, "num_hidden_layers": 1, "num_attention_heads": 2}
TEXT = SIZES | {"vocab_size": 40, "num_key_value_heads": 1, "head_dim": 8}
IMAGES = SIZES | {"image_size": 8, "patch_size": 4}
TOKENS = dict.fromkeys(("input_ids", "labels"), torch.arange(3, 27).view(4, 6))
PIXELS = {"pixel_values": torch.linspace(-1, 1, 768).view(4, 3, 8, 8), "labels": torch.tensor([0, 1, 1, 0])}
LANGUAGE = transformers.AutoModelForCausalLM

# The configuration, the class and a batch.
FAMILIES = {
    "mixtral": (lambda: transformers.MixtralConfig(num_local_experts=11, **TEXT), LANGUAGE, TOKENS),
    "qwen3_moe": (
        lambda: transformers.Qwen3MoeConfig(
            num_experts=3, num_experts_per_tok=2, moe_intermediate_size=8, **TEXT
        ),
        LANGUAGE,
        TOKENS,
    ),
    "gemma3": (
        lambda: transformers.Gemma3Config(
            text_config=TEXT, vision_config=IMAGES, mm_tokens_per_image=4, image_token_index=39
        ),
        transformers.AutoModelForImageTextToText,
        TOKENS,
    ),
    "gemma3_text": (lambda: transformers.Gemma3TextConfig(**TEXT), LANGUAGE, TOKENS),
    "vit": (lambda: transformers.ViTConfig(**IMAGES), transformers.AutoModelForImageClassification, PIXELS),
}


def save(family, dtype=torch.float32, folder="base", **options):
    """Returns the family's class. Every parameter is random, so that none matches by chance."""
    configure, kind, _ = FAMILIES[family]
    model = kind.from_config(configure())
    for parameter in model.parameters():
        parameter.detach().add_(0.1 * torch.randn_like(parameter))
    if model.can_generate():
        model.generation_config.eos_token_id = [2, 7]
    model.to(dtype).save_pretrained(folder, **{"max_shard_size": "20KB"} | options)
    return kind


def blank(kind, folder="base"):
    return kind.from_config(transformers.AutoConfig.from_pretrained(folder), dtype=torch.float32)


def stored(folder):
    return {
        key: each for file in Path(folder).glob("model*.safetensors") for key, each in load_file(file).items()
    }


def assert_same_state(model, expected):
    torch.testing.assert_close(dict(model.state_dict()), dict(expected.state_dict()), rtol=0, atol=0)


def assert_same_model(model, expected):
    def description(each):
        tensors = [*each.named_parameters(), *each.named_buffers()]  # which lists a tied weight once
        settings = getattr(each, "generation_config", None)
        flags = [
            (name, tensor.requires_grad, isinstance(tensor, torch.nn.Parameter)) for name, tensor in tensors
        ]
        return type(each), each.config, each.name_or_path, each.training, settings, flags

    assert description(model) == description(expected)
    torch.testing.assert_close(dict(model.named_buffers()), dict(expected.named_buffers()), rtol=0, atol=0)
    assert_same_state(model, expected)


def assert_trains_and_exports(family, entry, **options):
    """Makes one step from the folder "base". The export must equal that of PyTorch and save_pretrained."""
    _, kind, batch = FAMILIES[family]
    expected = kind.from_pretrained("base", dtype=torch.float32).train()
    losses = train_eagerly(expected, sgd(expected), None, [batch])
    expected.save_pretrained("expected")
    if entry == "load_pretrained":
        model = millrace.load_pretrained("base", kind, dtype=torch.float32)
    elif entry == "weights":
        model, options["weights"] = on_meta(blank, kind), "base"
    else:
        model, options["train"] = blank(kind), {"init_weights": "base"}
    with warnings.catch_warnings():
        if entry == "fallback":
            next(model.parameters()).register_hook(lambda gradient: gradient)
            warnings.filterwarnings("ignore", ".*trains in Python")
        warnings.filterwarnings("error", ".*(init_weights|no place for)")
        with millrace.Trainer(model, sgd(model), **{"parallel": {"workers": 1}} | options) as trainer:
            torch.testing.assert_close([trainer.step(batch)], losses, rtol=1e-5, atol=1e-5)
            trainer.export_weights("tuned")
    assert stored("tuned").keys() == stored("base").keys()
    # With weights=, a matrix that is not trained keeps the dtype of its file.
    torch.testing.assert_close(stored("tuned"), stored("expected"), rtol=1e-4, atol=1e-5, check_dtype=False)
    if model.can_generate():
        assert json.loads(Path("tuned/generation_config.json").read_text())["eos_token_id"] == [2, 7]
    return model
