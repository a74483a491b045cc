"""load_pretrained on files in block-scaled FP8 and GGUF. test_quantized_files_slow.py has bitsandbytes."""

import os
import sys
from pathlib import Path

import gguf
import pytest
import torch
import transformers
from pretrained import LANGUAGE, TOKENS, assert_same_state, stored
from quantized_files import (
    Type,
    assert_adapters_train,
    encoded_as,
    fp8_settings,
    load,
    to_fp8,
    with_values,
    write_folder,
    write_gguf,
)
from quantizing import gguf_codes, quantized_names, resident_bytes
from torch.testing import assert_close
from training import on_meta, sgd

import millrace

pytestmark = [pytest.mark.usefixtures("isolated"), pytest.mark.filterwarnings("error::UserWarning")]

SIZES = {"vocab_size": 40, "hidden_size": 64, "intermediate_size": 96, "num_hidden_layers": 1}
SIZES |= {"num_attention_heads": 4, "num_key_value_heads": 2, "head_dim": 32, "pad_token_id": None}
EXPERTS = {"num_local_experts": 3, "num_experts_per_tok": 2}
STORED_EXPERTS = {"expert_count": 3, "expert_used_count": 2}
LLAMA3 = {"rope_type": "llama3", "rope_theta": 5e5, "factor": 32.0, "original_max_position_embeddings": 8192}
LLAMA3 |= {"low_freq_factor": 1.0, "high_freq_factor": 4.0}
TILE = (32, 48)
EXPERT = "model.layers.0.block_sparse_moe.experts.1.w3.weight"

# The name in GGUF, the configuration, and what the file says about it.
GGUF_MODELS = {
    "llama": ("llama", {"rope_parameters": LLAMA3, "max_position_embeddings": 1 << 17}, {}),
    "mixtral": ("llama", EXPERTS, STORED_EXPERTS),
    "qwen2": (
        "qwen2",
        {"rope_scaling": {"rope_type": "yarn", "factor": 4.0, "original_max_position_embeddings": 8192}},
        {
            "rope.scaling.type": "yarn",
            "rope.scaling.factor": 4.0,
            "rope.scaling.original_context_length": 8192,
        },
    ),
    "qwen3": ("qwen3", {"tie_word_embeddings": True}, {}),
    "qwen3_moe": (
        "qwen3moe",
        EXPERTS | {"moe_intermediate_size": 32, "norm_topk_prob": True},
        STORED_EXPERTS | {"expert_feed_forward_length": 32},
    ),
    "gemma2": (
        "gemma2",
        {"query_pre_attn_scalar": 32, "sliding_window": 3, "final_logit_softcapping": 2.0},
        {"attention.sliding_window": 3, "final_logit_softcapping": 2.0},
    ),
    "gemma3_text": (
        "gemma3",
        {"query_pre_attn_scalar": 32, "sliding_window": 3, "num_hidden_layers": 6}
        | {"rope_scaling": {"rope_type": "linear", "factor": 8.0}},
        {"attention.sliding_window": 3, "rope.scaling.type": "linear", "rope.scaling.factor": 8.0},
    ),
}


def random_model(model_type, **options):
    model = LANGUAGE.from_config(transformers.AutoConfig.for_model(model_type, **SIZES | options)).eval()
    for parameter in model.parameters():  # multiples of 1/256, which a shift by 1 does not round
        parameter.detach().add_(0.1 * torch.randn_like(parameter)).mul_(256).round_().div_(256)
    return model


def assert_refused(message, name, **options):
    with pytest.raises(millrace.Error, match=message):
        load(name, **options)


@pytest.mark.parametrize("model_type", GGUF_MODELS)
def test_gguf_gives_the_model_that_was_converted(model_type):
    architecture, options, settings = GGUF_MODELS[model_type]
    expected, extra = random_model(model_type, **options), {}
    for name, each in expected.named_parameters():
        if each.dim() > 1 and not name.endswith("mlp.gate.weight"):
            each.data = torch.from_numpy(
                gguf.dequantize(gguf.quantize(each.data.numpy(), Type.Q8_0), Type.Q8_0)
            )
    if model_type == "llama":
        extra["rope_freqs.weight"] = 5e5 ** -(torch.arange(16) / 16) / expected.model.rotary_emb.inv_freq
    write_gguf("model.gguf", expected, architecture, encoded_as(Type.Q8_0), settings, extra)
    model = load(".", gguf_file="model.gguf")
    assert type(model) is type(expected) and model.name_or_path == "."
    matrices = {name for name, each in model.named_parameters() if each.dim() > 1 and "mlp.gate." not in name}
    assert quantized_names(model) == dict.fromkeys(matrices, "q8_0")
    assert_same_state(model, expected)
    assert_close(dict(model.named_buffers()), dict(expected.named_buffers()))
    assert_close(model(**TOKENS).logits, expected(**TOKENS).logits, rtol=1e-4, atol=1e-4)  # sums' order
    model.save_pretrained("decoded")
    expected.save_pretrained("expected")
    assert_close(stored("decoded"), stored("expected"), rtol=0, atol=0)


def test_every_gguf_type_has_the_values_that_transformers_decodes():
    kinds = {"attn_q": "q4_k", "attn_k": "f16", "attn_v": "q5_0", "attn_output": "bf16", "ffn_gate": "f32"}
    kinds |= {"ffn_up": "q8_0", "ffn_down": "q6_k", "token_embd": "q5_k", "output": "q5_1"}

    def encode(name, values):
        kind = kinds[name.split(".")[-2]]
        if "f" in kind:
            return encoded_as(Type[kind.upper()])(name, values)
        return gguf_codes(kind, values.shape)[0].numpy(), Type[kind.upper()]

    source = random_model("llama", hidden_size=256, intermediate_size=512, head_dim=128)
    write_gguf("model.gguf", source, "llama", encode, {"rope.dimension_count": 128})
    model, expected = load("model.gguf"), LANGUAGE.from_pretrained(".", gguf_file="model.gguf")
    assert set(quantized_names(model).values()) == {"q4_k", "q5_0", "q5_1", "q5_k", "q6_k", "q8_0"}
    layer = model.model.layers[0]
    assert resident_bytes([layer.self_attn.q_proj.weight.codes]) == 0
    assert resident_bytes([layer.mlp.up_proj.weight.codes]) < 0.2 * Path("model.gguf").stat().st_size
    assert_same_state(model, expected)
    assert_same_state(load("model.gguf", dtype="bfloat16"), load("model.gguf").bfloat16())

    write_gguf("split.gguf", source.bfloat16().float(), "llama", encoded_as(Type.BF16), split_max_tensors=7)
    source.config.save_pretrained("original")
    first = "split-00001-of-00002.gguf"
    assert_same_state(load(".", gguf_file=first, config="original"), source)
    assert_same_state(millrace.load_pretrained(first, transformers.AutoModel), source.model)
    classifier = millrace.load_pretrained(
        first, transformers.AutoModelForSequenceClassification, num_labels=3
    )
    assert classifier.score.weight.shape == (3, 256)


def test_gguf_takes_the_text_part_of_a_multimodal_configuration():
    architecture, options, settings = GGUF_MODELS["gemma3_text"]
    source = random_model("gemma3_text", **options).bfloat16().float()
    write_gguf("text.gguf", source, architecture, encoded_as(Type.BF16), settings)
    whole = transformers.Gemma3Config(text_config=source.config.to_dict())
    assert_same_state(load("text.gguf", config=whole), source)
    whole.text_config.vocab_size = 64
    whole.save_pretrained("original")
    assert_same_state(load("text.gguf", config="original", vocab_size=40), source)


def test_bad_gguf_files(monkeypatch):
    model, q8 = random_model("llama"), encoded_as(Type.Q8_0)
    for message, changes in {
        "'token_embd.weight' has the GGUF type Q4_0": {"encode": encoded_as(Type.Q4_0)},
        "needs 'blk.0.ffn_up.weight', which the file lacks": {"extra": {"blk.0.ffn_up.weight": None}},
        "no place for 'blk.0.attn_v.bias'": {"extra": {"blk.0.attn_v.bias": torch.ones(64)}},
        r"'blk.0.ffn_up.weight' has \[5, 64\]": {"extra": {"blk.0.ffn_up.weight": torch.ones(5, 64)}},
        "'blk.0.attn_k.weight' .* has no 2 heads": {"extra": {"blk.0.attn_k.weight": torch.ones(5, 64)}},
        "'rope_freqs.weight'; pass config=": {"extra": {"rope_freqs.weight": torch.arange(1.0, 17)}},
        "scaling 'longrope'": {"settings": {"rope.scaling.type": "longrope"}},
        "positive 'llama.attention.head_count'": {"settings": {"attention.head_count": 0}},
        "no valid LlamaConfig": {"settings": {"context_length": "long"}},
        "needs 'blk.999999.attn_norm.weight'": {"settings": {"block_count": 10**6}},
        "architecture 'granite'": {"architecture": "granite"},
    }.items():
        write_gguf("bad.gguf", model, **{"architecture": "llama", "encode": q8} | changes)
        assert_refused(f"^bad.gguf: .*{message}", "bad.gguf")
    write_gguf("bad.gguf", model, "llama", q8, {"logit_scale": 2.0})
    with pytest.warns(UserWarning, match="leaves out llama.logit_scale"):
        load("bad.gguf")
    with monkeypatch.context() as patch:
        patch.setitem(sys.modules, "gguf", None)
        assert_refused("bad.gguf: .*pip install gguf", "bad.gguf")
    os.truncate("bad.gguf", Path("bad.gguf").stat().st_size - 100)
    assert_refused("bad.gguf: 'output.weight' ends at byte", "bad.gguf")
    for size in (1200, 600, 30, 3, 0):
        os.truncate("bad.gguf", size)
        assert_refused("bad.gguf: cannot read the header", "bad.gguf")
    assert_refused("absent.gguf: there is no such file", "absent.gguf")


def test_experts_in_two_formats_are_decoded_with_a_warning():
    def encode(name, values):
        return encoded_as(Type.Q5_0 if "up_exps" in name else Type.Q8_0)(name, values)

    write_gguf("model.gguf", random_model("mixtral", **EXPERTS), "llama", encode, STORED_EXPERTS)
    with pytest.warns(UserWarning, match="holds .*gate_up_proj' decoded"):
        model = load("model.gguf")
    values = {
        each.name: gguf.dequantize(each.data, each.tensor_type)
        for each in gguf.GGUFReader("model.gguf").tensors
    }
    halves = [torch.from_numpy(values[f"blk.0.ffn_{half}_exps.weight"]) for half in ("gate", "up")]
    assert torch.equal(model.model.layers[0].mlp.experts.gate_up_proj, torch.cat(halves, 1))


def fp8_mixtral(**options):
    model = random_model("mixtral", **EXPERTS)
    model.save_pretrained("base", **options)
    tensors, decoded = to_fp8(stored("base"), TILE)
    write_folder("fp8", model.config, tensors, fp8_settings(TILE))
    return tensors, with_values(model.config, decoded)


@pytest.mark.parametrize("is_published", [True, False])
def test_fp8_experts_stay_quantized(is_published):
    _, expected = fp8_mixtral(save_original_format=is_published)  # which has a tensor for each expert
    model = load("fp8")
    assert quantized_names(model).keys() == {name for name in model.state_dict() if "_proj" in name}
    assert_same_state(model, expected)
    model.save_pretrained("decoded")
    assert_same_state(LANGUAGE.from_pretrained("decoded"), expected)
    if is_published:
        assert_adapters_train(model, expected, TOKENS)


@pytest.mark.parametrize(
    ("suffix", "dtype"),
    [("scale", torch.float8_e8m0fnu), ("weight_scale_inv", torch.uint8), ("qscale_weight", torch.float32)],
)
def test_fp8_scales_may_have_other_names_and_one_byte(suffix, dtype):
    tensors, model = fp8_mixtral()
    plain, other = dict(tensors), dict(tensors)
    for key in (key for key in tensors if key.endswith("weight_scale_inv")):
        exponents = other.pop(key).log2().round()
        plain[key] = exponents.exp2()
        stored = plain[key] if dtype == torch.float32 else (exponents + 127).byte().view(dtype)
        other[key.replace("weight_scale_inv", suffix)] = stored
    write_folder("plain", model.config, plain, fp8_settings(TILE))
    write_folder("other", model.config, other, fp8_settings(TILE) | {"scale_fmt": "ue8m0"})
    assert_same_state(load("other"), load("plain"))
    write_folder("fp4", model.config, other | {EXPERT: other[EXPERT].view(torch.int8)}, fp8_settings(TILE))
    assert_refused("is packed FP4", "fp4")


def test_bad_fp8_files():
    tensors, model = fp8_mixtral()
    scales = f"{EXPERT}_scale_inv"
    for message, changes in {
        f"lack '{scales}'": {scales: None},
        f"lack '{EXPERT}'": {EXPERT: None},
        r"needs \[3, 2\] scales": {scales: torch.ones(2, 3)},
        "expected a float8_e4m3fn matrix": {EXPERT: tensors[EXPERT].float()},
    }.items():
        changed = {key: each for key, each in (tensors | changes).items() if each is not None}
        write_folder("fp8", model.config, changed, fp8_settings(TILE))
        assert_refused(rf"fp8/model-\d.safetensors: cannot decode '{EXPERT}.*{message}", "fp8")
    write_folder("fp8", model.config, tensors, fp8_settings(TILE))
    os.truncate("fp8/model-1.safetensors", Path("fp8/model-1.safetensors").stat().st_size - 1)
    assert_refused("fp8/model-1.safetensors: .* end in tensor `model", "fp8")
    write_folder("fp8", model.config, tensors, fp8_settings([128]))
    assert_refused("two integers as weight_block_size", "fp8")
    write_folder("fp8", model.config, tensors, {})
    assert_refused("has dtype `F8_E4M3`", "fp8")


def test_other_entries_give_the_line_that_works(monkeypatch):
    _, model = fp8_mixtral()
    Path("gguf").mkdir()
    write_gguf("gguf/model.gguf", model, "llama", encoded_as(Type.Q8_0), STORED_EXPERTS)
    empty = on_meta(LANGUAGE.from_config, model.config)
    for entry in (
        lambda: millrace.Trainer(empty, sgd(empty), weights="fp8"),
        lambda: millrace.Trainer(model, sgd(model), train={"init_weights": "gguf/model.gguf"}),
        lambda: load("gguf"),
    ):
        with pytest.raises(millrace.Error, match="quantized as") as caught:
            entry()
        assert quantized_names(eval(caught.value.message.partition("model = ")[2]))
    nf4 = {"load_in_4bit": True, "bnb_4bit_quant_type": "nf4"}
    write_folder(
        "nf4", model.config, dict.fromkeys(["w", "w.quant_state.bitsandbytes__nf4"], torch.ones(1)), nf4
    )
    monkeypatch.setitem(sys.modules, "bitsandbytes.functional", None)
    assert_refused("pip install bitsandbytes", "nf4")
