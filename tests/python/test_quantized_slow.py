"""Quantized weights with bitsandbytes, Transformers, peft and TRL, across hosts, and on mock devices."""

import copy
import sys

import peft
import pytest
import quantizing
import simulated_gpus
import torch
import transformers
from architectures import VOCABULARY, text
from autocasting import assert_trl_trains_on_two_stages, sft_trainer
from hosting import HOSTS, Traffic, cluster, remote_devices  # noqa: F401
from quantizing import (
    FORMATS,
    STRICT,
    assert_same_step,
    decoded_copy,
    model_in,
    quantized_names,
    resident_bytes,
    tokens,
)
from torch.testing import assert_close

import millrace
from millrace._convert.weights.quantization import quantize_in_place
from millrace._quantized import QuantizedTensor, packing, quantized_weight

with pytest.MonkeyPatch.context() as patch:
    patch.setitem(sys.modules, "kernels", None)  # or this import would look for a kernel on the Hub
    import bitsandbytes.functional as bnb

pytestmark = [
    pytest.mark.usefixtures("isolated"),
    pytest.mark.filterwarnings("ignore:millrace.*runs in Python"),  # generation does
]
SIZES = {"vocab_size": VOCABULARY, "hidden_size": 64, "intermediate_size": 96, "num_attention_heads": 2}
SIZES |= {"num_key_value_heads": 2, "pad_token_id": 0, "bos_token_id": 2, "eos_token_id": 1}


@pytest.mark.parametrize("is_nested", [False, True])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float16])
@pytest.mark.parametrize("shape", [(300, 192), (33, 80), (9, 70), (7, 33)])
def test_nf4_has_the_values_of_bitsandbytes(shape, dtype, is_nested):
    packed, state = bnb.quantize_4bit(
        torch.randn(shape).to(dtype), blocksize=64, quant_type="nf4", compress_statistics=is_nested
    )
    absmax = (
        bnb.dequantize_blockwise(state.absmax, state.state2) + state.offset if is_nested else state.absmax
    )
    rows = packing.bnb_4bit_rows(packed, absmax, shape, state.blocksize)
    weight = quantized_weight(rows.format, packing.codes_in_file(rows, shape), shape, torch.float32, dtype)
    with torch.compiler.set_stance("force_eager"):  # it would compile its code for odd shapes
        assert torch.equal(weight, bnb.dequantize_4bit(packed, state).float())
    assert shape[1] % 64 or weight.codes.numel() == weight.numel() * 4.5 / 8


def test_devices_decode_with_libtorch():
    assert simulated_gpus.run(quantizing.run_on_devices) == 5


def test_only_codes_travel_and_they_leave_the_script(cluster, monkeypatch):  # noqa: F811
    traffic = Traffic(cluster, monkeypatch)
    model, plain = model_in(FORMATS[4:], blocks=8)
    weights = [each for each in model.parameters() if isinstance(each, QuantizedTensor)]
    millrace.parallelize(model, hosts=HOSTS, **STRICT)
    assert_same_step(model, plain)
    sent = [each.codes for each in weights if remote_devices([each.codes])]
    assert len(remote_devices(sent)) == 2
    assert traffic.tensor_bytes < 1.5 * sum(each.nbytes for each in sent)
    millrace.release(model)
    assert_same_step(model, plain)

    model = millrace.parallelize(quantizing.LanguageModel(8), quantize="int8", hosts=HOSTS, **STRICT)
    model(tokens()).backward()
    codes = [each.codes for each in model.parameters() if isinstance(each, QuantizedTensor)]
    copies = [each.held.copy for each in codes if remote_devices([each])]
    assert copies and resident_bytes(copies) == 0
    millrace.release(model)


def test_python_code_multiplies_where_the_codes_are(cluster, monkeypatch):  # noqa: F811
    model, plain = model_in(FORMATS, blocks=6)
    for block in model.blocks:
        block.base.register_forward_hook(lambda *args: None)
    millrace.parallelize(model, hosts=HOSTS, verbose=False)
    assert_same_step(model, plain)
    traffic, x = Traffic(cluster, monkeypatch), torch.randn(2, 256)
    index = next(index for index, each in enumerate(model.blocks) if remote_devices([each.base.weight.codes]))
    found = x @ model.blocks[index].base.weight.half().float()[:100].T
    assert_close(
        found.tolist(),
        (x @ plain.blocks[index].base.weight.half().float()[:100].T).tolist(),
        rtol=1e-5,
        atol=1e-5,
    )
    assert traffic.tensor_bytes == x.nbytes + found.nbytes
    assert_close(decoded_copy(model).state_dict(), plain.state_dict(), check_stride=False)
    millrace.release(model)


def llama(**options):
    config = transformers.LlamaConfig(**SIZES | {"num_hidden_layers": 4} | options)
    return transformers.LlamaForCausalLM(config)


def mixtral():
    config = transformers.MixtralConfig(**SIZES, num_hidden_layers=2, num_local_experts=4)
    return transformers.MixtralForCausalLM(config)


def adapted(model, **options):
    options = {"target_modules": ["q_proj", "v_proj"], "init_lora_weights": False} | options
    return peft.get_peft_model(model, peft.LoraConfig(**options))


@pytest.mark.parametrize("make", [lambda: llama(tie_word_embeddings=True), mixtral])
def test_peft_trains_saves_and_merges(make):
    make().save_pretrained("base")
    base = millrace.load_pretrained("base", transformers.AutoModelForCausalLM).requires_grad_(False)
    quantize_in_place(base, "nf4")
    assert make is not mixtral or "model.layers.0.mlp.experts.down_proj" in quantized_names(base)
    base.save_pretrained("decoded")
    model = millrace.parallelize(adapted(base).train(), parallel={"stages": 2}, **STRICT)
    model.save_pretrained("adapter")
    decoded = transformers.AutoModelForCausalLM.from_pretrained("decoded")
    plain, batch, found = (
        peft.PeftModel.from_pretrained(decoded, "adapter", is_trainable=True),
        text(4, 9, 0),
        [],
    )
    for each in (model, plain):
        (loss := each(**batch).loss).backward()
        found.append([loss, *(p.grad for p in each.parameters() if p.requires_grad)])
    assert_close(*found, rtol=1e-5, atol=1e-5)
    millrace.release(model)
    prompt = {"input_ids": torch.tensor([[3, 4, 5]]), "max_new_tokens": 4, "do_sample": False}
    assert torch.equal(model.eval().generate(**prompt), plain.eval().generate(**prompt))
    with pytest.raises(millrace.Error, match=r"to merge adapters.*millrace.dequantize\(model\)"):
        model.merge_and_unload()
    millrace.dequantize(model)
    assert_close(model.merge_and_unload().state_dict(), plain.merge_and_unload().state_dict())


@pytest.mark.filterwarnings("ignore:millrace. a quantized weight is to be trained")
def test_peft_copies_a_quantized_module_to_train_it():
    quantize_in_place(base := llama().requires_grad_(False), "int8")
    model = adapted(copy.deepcopy(base), modules_to_save=["lm_head"], use_dora=True)
    model(**text(2, 5, 0)).loss.backward()
    head = model.get_output_embeddings().modules_to_save["default"].weight
    assert head.grad.any() and torch.equal(head, base.lm_head.weight)


@pytest.mark.parametrize("implementation", ["eager", "batched_mm", "grouped_mm"])
def test_adapters_on_stacked_experts(implementation):
    quantize_in_place(base := mixtral().requires_grad_(False), "nf4")
    base.set_experts_implementation(implementation)
    model, batch, found = adapted(base, target_parameters=["mlp.experts.down_proj"]), text(4, 5, 0), []
    plain = decoded_copy(model)
    for each in (millrace.parallelize(model, parallel={"stages": 2}, verbose=False), plain):
        (loss := each(**batch).loss).backward()
        found.append([loss, *(p.grad for p in each.parameters() if p.requires_grad)])
    assert_close(*found, rtol=1e-5, atol=1e-5)
    millrace.release(model)
    assert sum("experts.base_layer" in name for name in quantized_names(model)) == 4


def test_trls_defaults_across_hosts(cluster, monkeypatch):  # noqa: F811
    def make():
        quantize_in_place(model := adapted(llama().bfloat16()), "nf4")
        return model

    monkeypatch.delattr(QuantizedTensor, "_decode")  # nothing may need a decoded copy
    assert_trl_trains_on_two_stages(make, sft_trainer, steps=2, hosts=HOSTS[:2])
