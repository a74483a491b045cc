"""Writes models in quantized formats, and compares them with their decoded weights."""

import json
import re
from pathlib import Path

import gguf
import peft
import torch
import transformers
from pretrained import LANGUAGE
from safetensors.torch import save_file
from torch.testing import assert_close

import millrace

Type = gguf.GGMLQuantizationType


def write_gguf(path, model, architecture, encode, settings=(), extra=(), **options):
    """Converts as llama.cpp does. `encode(name, values)` returns a matrix's bytes and their type."""
    config, state = model.config, dict(model.state_dict())
    writer = gguf.GGUFWriter(path, architecture, **options)
    rope = config.rope_parameters.get("full_attention", config.rope_parameters)
    for key, value in (
        {
            "block_count": config.num_hidden_layers,
            "context_length": config.max_position_embeddings,
            "embedding_length": config.hidden_size,
            "feed_forward_length": config.intermediate_size,
            "attention.head_count": config.num_attention_heads,
            "attention.head_count_kv": config.num_key_value_heads,
            "attention.key_length": config.head_dim,
            "attention.value_length": config.head_dim,
            "attention.layer_norm_rms_epsilon": config.rms_norm_eps,
            "rope.freq_base": float(rope["rope_theta"]),
        }
        | dict(settings)
    ).items():
        add = {int: writer.add_uint32, float: writer.add_float32, str: writer.add_string}[type(value)]
        add(f"{architecture}.{key}", value)
    writer.add_token_list([f"t{index}" for index in range(config.vocab_size)])
    writer.add_token_types([1] * config.vocab_size)
    if config.tie_word_embeddings:
        del state["lm_head.weight"]
    for key in [key for key in state if key.endswith("gate_up_proj")]:
        state[key.replace("gate_up", "gate")], state[key.replace("gate_up", "up")] = state.pop(key).chunk(
            2, 1
        )
    kind = next((each for each, name in gguf.MODEL_ARCH_NAMES.items() if name == architecture), None)
    names, tensors = gguf.get_tensor_name_map(kind, config.num_hidden_layers), {}
    for key, values in state.items():
        name = names.get_name(key + ".weight" * key.endswith("_proj"), try_suffixes=(".weight", ".bias"))
        if architecture == "llama" and re.search(r"attn_[qk]\.", name):
            values = values.unflatten(0, (-1, 2, config.head_dim // 2)).transpose(1, 2).flatten(0, 2)
        tensors[name] = values.float() + (architecture.startswith("gemma") and name.endswith("norm.weight"))
    for name, values in (tensors | dict(extra)).items():
        if values is not None:
            is_matrix = values.dim() > 1 and "ffn_gate_inp" not in name
            data, kind = encode(name, values.contiguous()) if is_matrix else (values.numpy(), None)
            writer.add_tensor(name, data, raw_dtype=kind)
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()


def encoded_as(kind):
    return lambda name, values: (gguf.quantize(values.numpy(), kind), kind)


def write_folder(folder, config, tensors, quantization):
    """Writes two shards, which part some weights from their scales."""
    config.save_pretrained(folder)
    settings = json.loads(Path(folder, "config.json").read_text())
    Path(folder, "config.json").write_text(json.dumps(settings | {"quantization_config": quantization}))
    files = {key: f"model-{index % 2}.safetensors" for index, key in enumerate(tensors)}
    for file in set(files.values()):
        shard = {key: each.clone() for key, each in tensors.items() if files[key] == file}
        save_file(shard, Path(folder, file), {"format": "pt"})
    Path(folder, "model.safetensors.index.json").write_text(json.dumps({"metadata": {}, "weight_map": files}))


def to_fp8(state, tile):
    """Returns the stored tensors, and their decoded values. The tiles at the edges may be partial."""
    tensors, decoded = dict(state), dict(state)
    for key, values in state.items():
        if re.search(r"(_proj|\.w\d)(\.weight)?$", key):
            rows, columns = values.shape[-2:]
            largest = torch.nn.functional.max_pool2d(values.float().abs()[None], tile, ceil_mode=True)[0]
            tensors[f"{key}_scale_inv"] = scales = largest / 448
            factors = scales.repeat_interleave(tile[0], -2).repeat_interleave(tile[1], -1)[
                ..., :rows, :columns
            ]
            tensors[key] = (values / factors).clamp(-448, 448).to(torch.float8_e4m3fn)
            decoded[key] = tensors[key].float() * factors
    return tensors, decoded


def fp8_settings(tile):
    return {"quant_method": "fp8", "activation_scheme": "dynamic", "weight_block_size": list(tile)}


def with_values(config, state):
    kind = transformers.MODEL_FOR_CAUSAL_LM_MAPPING[type(config)]
    return kind.from_pretrained(None, config=config, state_dict=state, dtype=torch.float32)


def load(name, **options):
    return millrace.load_pretrained(name, LANGUAGE, **options)


def assert_adapters_train(base, decoded, batch, **options):
    """Compares the loss and the gradients with PyTorch's, after peft has loaded the saved adapter."""
    lora = peft.LoraConfig(target_modules=["q_proj", "k_proj", "v_proj"], init_lora_weights=False)
    model = peft.get_peft_model(base, lora)
    millrace.parallelize(model.train(), train={"fallback": "error"}, verbose=False, **options)
    model.save_pretrained("adapter", save_embedding_layers=False)
    plain, found = peft.PeftModel.from_pretrained(decoded, "adapter", is_trainable=True).train(), []
    for each in (model, plain):
        (loss := each(**batch).loss).backward()
        found.append([loss.detach(), *(p.grad for p in each.parameters() if p.requires_grad)])
    millrace.release(model)
    print(
        "loss",
        found[0][0].item(),
        "error",
        max((a - b).abs().max().item() for a, b in zip(*found, strict=True)),
    )
    assert len(found[0]) > 1
    assert_close(*found, rtol=0, atol=1e-4)
