"""Makes a Transformers configuration from a GGUF file's metadata.

Transformers' table of settings is the basis. It leaves out some that change a model's results, such as the
scaling of rotary embeddings, and those are added here.
"""

import importlib
from typing import Any

import torch

from ..._errors import Error, warn
from .gguf_file import EMBEDDING, HEAD, ROPE_FACTORS, GgufFiles

_OWN_CONFIG = "pass config= with the name or folder of the original model"
_MORE_SETTINGS = {
    "attention.key_length": "head_dim",
    "attention.value_length": None,  # the tensors' shapes check it
    "attn_logit_softcapping": "attn_logit_softcapping",
    "final_logit_softcapping": "final_logit_softcapping",
    "expert_feed_forward_length": "moe_intermediate_size",
    "expert_count": "num_local_experts",
    "expert_used_count": "num_experts_per_tok",
    "rope.dimension_count": None,
    "rope.freq_base_swa": "rope_local_base_freq",
}
_ROPE_SCALING = {
    "rope.scaling.type": "rope_type",
    "rope.scaling.factor": "factor",
    "rope.scaling.original_context_length": "original_max_position_embeddings",
}
# GGUF does not state Gemma's attention scale. It differs in the 27B models, which llama.cpp knows by depth.
_GEMMA_27B_LAYERS = {"gemma2": 46, "gemma3": 62}


def make_config(files: GgufFiles, options: dict[str, Any]) -> tuple[Any, dict[str, Any]]:
    """Returns the configuration, changed by ``options``, and the options that do not belong to it."""
    transformers, settings = importlib.import_module("transformers"), _settings(files)
    kind = transformers.CONFIG_MAPPING[settings.pop("model_type")]
    try:
        config, rest = kind.from_dict(settings, return_unused_kwargs=True, **options)
    except Exception as error:
        message = f"its settings, with your options, make no valid {kind.__name__}: {error}"
        raise Error(message, code="bad-file", file=files.path) from error
    if ROPE_FACTORS in files.shapes:
        _add_llama3_scaling(config, files)
    return config, rest


def _settings(files: GgufFiles) -> dict[str, Any]:
    tables, prefix = importlib.import_module("transformers.integrations.ggml"), f"{files.architecture_name}."
    model_type = files.architecture.model_type
    names = _MORE_SETTINGS | tables.GGUF_CONFIG_MAPPING[model_type.removesuffix("_text")]
    own = {key.removeprefix(prefix): value for key, value in files.settings.items() if key.startswith(prefix)}
    if unknown := sorted(own.keys() - names.keys() - _ROPE_SCALING.keys()):
        ignored = ", ".join(prefix + key for key in unknown)
        warn(f"{files.path}: the configuration leaves out {ignored}; if that matters, {_OWN_CONFIG}")
    settings: dict[str, Any] = {"rope_theta": 10000.0, "dtype": "float32"}
    settings |= tables.GGUF_CONFIG_DEFAULTS_MAPPING.get(model_type, {})
    settings |= {names[key]: value for key, value in own.items() if names.get(key)}
    for key, name in tables.GGUF_CONFIG_MAPPING["tokenizer"].items():
        if f"tokenizer.{key}" in files.settings:
            settings[name] = files.settings[f"tokenizer.{key}"]
    layers, width, heads = map(files.size, ("block_count", "embedding_length", "attention.head_count"))
    files.tensor(f"blk.{layers - 1}.attn_norm.weight")  # raises before a model of a damaged depth is built
    head_dim = files.size("attention.key_length", width // heads)
    if (rotated := files.size("rope.dimension_count", head_dim)) != head_dim:
        raise _unsupported(files, f"rotary embeddings in {rotated} of {head_dim} dimensions")
    if files.architecture_name in _GEMMA_27B_LAYERS:
        is_27b = layers == _GEMMA_27B_LAYERS[files.architecture_name]
        settings["query_pre_attn_scalar"] = width // heads if is_27b else head_dim
    if model_type == "gemma3_text" and not own.get("attention.sliding_window"):
        settings["layer_types"] = ["full_attention"] * layers
    if scaling := _rope_scaling(files, own):
        settings["rope_scaling"] = scaling
    return settings | {
        "model_type": "mixtral" if model_type == "llama" and own.get("expert_count") else model_type,
        "vocab_size": files.tensor(EMBEDDING).shape[0],
        "head_dim": head_dim,
        "num_key_value_heads": files.size("attention.head_count_kv", heads),
        "tie_word_embeddings": HEAD not in files.shapes,
    }


def _unsupported(files: GgufFiles, what: str) -> Error:
    message = f"Millrace cannot make a configuration with {what}; {_OWN_CONFIG}"
    return Error(message, code="unsupported", file=files.path)


def _rope_scaling(files: GgufFiles, own: dict[str, Any]) -> dict[str, Any] | None:
    scaling = {name: own[key] for key, name in _ROPE_SCALING.items() if key in own}
    kind = scaling.setdefault("rope_type", "linear")  # llama.cpp's default
    if kind not in ("none", "linear", "yarn"):
        raise _unsupported(files, f"the rope scaling '{kind}'")
    return scaling if kind != "none" and scaling.get("factor") else None


def _add_llama3_scaling(config: Any, files: GgufFiles) -> None:
    """Llama 3.1 and later store a divisor for each frequency. Finds the parameters that give those."""
    divisors, theta = files.tensor(ROPE_FACTORS).read(torch.float32), config.rope_parameters["rope_theta"]
    is_unscaled = config.rope_parameters["rope_type"] == "default"
    config.rope_parameters = {
        "rope_type": "llama3",
        "rope_theta": theta,
        "factor": divisors.max().item(),
        "low_freq_factor": 1.0,
        "high_freq_factor": 4.0,
        "original_max_position_embeddings": 8192,
    }
    compute = importlib.import_module("transformers.modeling_rope_utils").ROPE_INIT_FUNCTIONS["llama3"]
    unscaled = theta ** -(torch.arange(0, config.head_dim, 2, device="cpu") / config.head_dim)
    expected = unscaled / compute(config, "cpu")[0]
    if not (
        is_unscaled and expected.shape == divisors.shape and torch.allclose(expected, divisors, rtol=1e-4)
    ):
        raise _unsupported(files, f"the frequencies of '{ROPE_FACTORS}'")
