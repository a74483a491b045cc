"""Adapters on SmolLM2 in each quantized format, and files from bitsandbytes."""

import os
import re
import subprocess
import sys
from pathlib import Path

import peft
import pytest
import torch
import transformers
from architectures import VOCABULARY
from autocasting import assert_trl_trains_on_two_stages, sft_trainer
from hosting import HOSTS, cluster  # noqa: F401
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
from quantizing import quantized_names, resident_bytes
from test_quantized_files import assert_refused, random_model
from training import sgd, train_eagerly

import millrace
from millrace._quantized import QuantizedTensor
from millrace._tensors.mapped import LEAST_BYTES

with pytest.MonkeyPatch.context() as patch:
    patch.setitem(sys.modules, "kernels", None)  # or this import would look for a kernel on the Hub
    import bitsandbytes.functional as bnb

pytestmark = pytest.mark.usefixtures("isolated")

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
NF4 = {"quant_method": "bitsandbytes", "load_in_4bit": True, "bnb_4bit_quant_type": "nf4"}


def save_nf4(name, is_nested=True, **options):
    """Quantizes and saves through Transformers. Returns the model with bitsandbytes' decoded weights."""
    settings = transformers.BitsAndBytesConfig(
        load_in_4bit=True, bnb_4bit_quant_type="nf4", bnb_4bit_use_double_quant=is_nested, **options
    )
    model = LANGUAGE.from_pretrained(name, quantization_config=settings, device_map="cpu")
    model.save_pretrained("nf4")
    decoded = LANGUAGE.from_pretrained(name, dtype=torch.float32)
    for key, each in model.named_parameters():
        if hasattr(each, "quant_state"):
            values = bnb.dequantize_4bit(each.data, each.quant_state).float()
            is_conv1d = type(decoded.get_submodule(key.rpartition(".")[0])).__name__ == "Conv1D"
            decoded.get_parameter(key).data = values.T if is_conv1d else values
    return decoded


def assert_trains(model, decoded, formats, files):
    codes = [each.codes for each in model.parameters() if isinstance(each, QuantizedTensor)]
    assert set(quantized_names(model).values()) == formats
    files = [each.resolve() for each in Path().glob(files)]
    size, stored_bytes = sum(each.nbytes for each in codes), sum(each.stat().st_size for each in files)
    large = [each for each in codes if each.nbytes >= LEAST_BYTES]  # the others are on the heap
    resident = resident_bytes(large) + sum(map(resident_bytes_of_file, files))
    print(f"codes {size:,}, resident {resident:,}, files {stored_bytes:,}")
    assert size < stored_bytes and resident < size / 10
    text = transformers.AutoTokenizer.from_pretrained(MODEL)(
        "A millrace carries water to the wheel of a mill."
    )
    assert_adapters_train(
        model, decoded, dict.fromkeys(("input_ids", "labels"), torch.tensor([text.input_ids]))
    )


def resident_bytes_of_file(path):
    mappings = Path("/proc/self/smaps").read_text()
    return 1024 * sum(map(int, re.findall(rf"{re.escape(str(path))}\n.*?Rss: +(\d+)", mappings, re.DOTALL)))


@pytest.mark.parametrize("is_nested", [False, True])
def test_smollm2_in_nf4(is_nested):
    decoded = save_nf4(MODEL, is_nested)
    assert_trains(load("nf4", dtype="float32"), decoded, {"bnb_nf4/64"}, "nf4/*.safetensors")


def test_smollm2_in_fp8():
    model = LANGUAGE.from_pretrained(MODEL)
    tensors, decoded = to_fp8(model.state_dict(), (128, 128))
    del tensors["lm_head.weight"]
    write_folder("fp8", model.config, tensors, fp8_settings((128, 128)))
    decoded = with_values(model.config, decoded)
    assert_trains(load("fp8", dtype="float32"), decoded, {"fp8_e4m3/128"}, "fp8/*.safetensors")


@pytest.mark.skipif(not os.environ.get("MILLRACE_LLAMA_CPP"), reason="MILLRACE_LLAMA_CPP is not set")
@pytest.mark.parametrize("kind", ["Q8_0", "Q4_K_M", "Q5_K_M"])
def test_smollm2_from_llama_cpp(kind):
    """Rows that are no multiple of 256 get Q5_0, Q5_1 or Q8_0, so a mix has four formats."""
    source = LANGUAGE.from_pretrained(MODEL)
    write_gguf("f16.gguf", source, "llama", encoded_as(Type.F16), {"rope.dimension_count": 64})
    program = Path(os.environ["MILLRACE_LLAMA_CPP"], "llama-quantize")
    subprocess.run([program, "f16.gguf", "model.gguf", kind, "2"], check=True, timeout=600)
    mixes = {"Q4_K_M": {"q5_0", "q4_k", "q6_k"}, "Q5_K_M": {"q5_1", "q5_k", "q6_k"}}
    formats = {"q8_0", *mixes.get(kind, ())}
    decoded = LANGUAGE.from_pretrained(".", gguf_file="model.gguf", dtype=torch.float32)
    assert_trains(load(".", gguf_file="model.gguf"), decoded, formats, "model.gguf")


def test_trainer_on_nf4_that_is_stored_as_floats():
    random_model("llama").save_pretrained("base")
    decoded = save_nf4("base", bnb_4bit_quant_storage=torch.bfloat16)
    assert_same_state(base := load("nf4"), decoded)
    model = peft.get_peft_model(base, peft.LoraConfig(init_lora_weights=False))
    model.save_pretrained("initial")
    expected = peft.PeftModel.from_pretrained(decoded, "initial", is_trainable=True)
    losses = train_eagerly(expected, sgd(expected), None, [TOKENS] * 2)
    with millrace.Trainer(model, sgd(model), parallel={"stages": 2}) as trainer:
        assert [trainer.step(TOKENS) for _ in losses] == pytest.approx(losses, abs=1e-4)
        trainer.export_weights("tuned")
    tuned = peft.PeftModel.from_pretrained(load("nf4"), "tuned")
    assert tuned(**TOKENS).loss.item() == pytest.approx(expected(**TOKENS).loss.item(), abs=1e-4)


def test_trl_on_a_gguf_file_across_hosts(cluster):  # noqa: F811
    def make():
        return peft.get_peft_model(load("model.gguf"), peft.LoraConfig(init_lora_weights=False))

    source = random_model("llama", vocab_size=VOCABULARY, num_hidden_layers=4)
    write_gguf("model.gguf", source, "llama", encoded_as(Type.Q8_0))
    assert_trl_trains_on_two_stages(make, sft_trainer, steps=2, hosts=HOSTS[:2])


def test_gpt2_is_stored_transposed():
    config = transformers.GPT2Config(vocab_size=40, n_embd=64, n_layer=1, n_head=2)
    LANGUAGE.from_config(config).save_pretrained("base")
    decoded = save_nf4("base")
    with pytest.warns(UserWarning, match="holds .* decoded"):
        assert_same_state(load("nf4"), decoded)


def test_bad_nf4_files():
    random_model("llama").save_pretrained("base")
    config, tensors = save_nf4("base").config, stored("nf4")
    key = "model.layers.0.mlp.up_proj.weight"
    state = f"{key}.quant_state.bitsandbytes__nf4"
    for message, changes in [
        (f"lack '{state}'", {state: None}),
        (f"lack '{key}'", {key: None}),
        ("incomplete or damaged", {f"{key}.absmax": None}),
        ("incomplete or damaged", {state: tensors[state][:-9]}),
        ("expected floating-point scales", {f"{key}.nested_absmax": None}),
        ("their own scales", {f"{key}.nested_absmax": torch.ones(0)}),
        ("no NF4 matrix", {key: tensors[key][1:]}),
        ("bitsandbytes FP4", {state: None, state.replace("nf4", "fp4"): tensors[state]}),
    ]:
        changed = {name: each for name, each in (tensors | changes).items() if each is not None}
        write_folder("bad", config, changed, NF4)
        assert_refused(rf"bad/model-\d.safetensors: cannot decode '{key}.*{message}", "bad")
