"""Models that Transformers has loaded with BitsAndBytesConfig, and bitsandbytes' optimizers."""

import copy
import pickle

import bitsandbytes as bnb
import peft
import pytest
import torch
import transformers
from architectures import text
from fine_tuning import fine_tune, lora, save_llama
from hosting import HOSTS, LanguageModel, cluster, remote_devices, train_step  # noqa: F401
from safetensors.torch import load_file
from torch.testing import assert_close

import millrace
from millrace._quantized import QuantizedTensor, packing, quantized_weight

pytestmark = pytest.mark.usefixtures("isolated", "cluster")

NF4 = {"load_in_4bit": True, "bnb_4bit_quant_type": "nf4", "bnb_4bit_use_double_quant": True}
FORMATS = {
    "nf4": NF4,
    "fp4": {"load_in_4bit": True},
    "nf4 stored as floats": NF4 | {"bnb_4bit_quant_storage": torch.bfloat16},
    "int8": {"load_in_8bit": True},
}


def load(**options):
    config = transformers.BitsAndBytesConfig(**options)
    return transformers.AutoModelForCausalLM.from_pretrained(
        "base", quantization_config=config, device_map="auto"
    )


def assert_divided(model):
    codes = [each.codes for each in model.parameters() if isinstance(each, QuantizedTensor)]
    assert len(remote_devices(codes)) == 2 and millrace.explain(model).native_share == 1


@pytest.mark.parametrize("shape", [(300, 192), (9, 70), (7, 33)])
def test_fp4_and_int8_have_the_values_of_bitsandbytes(shape):
    packed, state = bnb.functional.quantize_4bit(torch.randn(shape), quant_type="fp4")
    codes, absmax, _ = bnb.functional.int8_vectorwise_quant(torch.randn(shape).half())
    for rows, expected in (
        (
            packing.bnb_4bit_rows(packed, state.absmax, shape, 64, "fp4"),
            bnb.functional.dequantize_4bit(packed, state),
        ),
        (packing.bnb_int8_rows(codes, absmax), bnb.functional.int8_vectorwise_dequant(codes, absmax)),
    ):
        weight = quantized_weight(rows.format, packing.codes_in_file(rows, shape), shape, torch.float32)
        assert_close(weight.clone(), expected, rtol=1e-6, atol=0)


def test_the_usual_qlora_script_is_divided():
    save_llama(dtype=torch.bfloat16)
    results = []
    for has_line in (False, True):
        torch.manual_seed(0)
        base = peft.prepare_model_for_kbit_training(load(**NF4, bnb_4bit_compute_dtype=torch.bfloat16))
        model = peft.get_peft_model(base, lora())
        if has_line:
            millrace.parallelize(model, hosts=HOSTS, verbose=False)
        results.append(fine_tune(model, max_steps=6)[1])
    assert_close(*results, rtol=torch.finfo(torch.bfloat16).eps / 8, atol=0)  # a mean over many tokens
    assert_divided(model)
    millrace.release(model)


@pytest.mark.parametrize(("format", "use_dora"), [*((each, False) for each in FORMATS), ("nf4", True)])
def test_adapters_after_the_line_train_merge_and_save(format, use_dora):
    save_llama(attention_bias=True)
    trained, saved, batch = [], [], text(4, 9, 0)
    for has_line in (False, True):
        base = load(**FORMATS[format])
        if has_line:
            millrace.parallelize(base, hosts=HOSTS, verbose=False)
        torch.manual_seed(0)
        adapter = lora(use_dora=use_dora, init_lora_weights=False)
        model = peft.get_peft_model(peft.prepare_model_for_kbit_training(base), adapter).train()
        (loss := model(**batch).loss).backward()
        trained.append([loss, *(each.grad for each in model.parameters() if each.requires_grad)])
        trained[-1] += [model.get_nb_trainable_parameters(), base.num_parameters()]
        if has_line:
            assert_divided(base)
        merged = model.merge_and_unload()
        trained[-1].append(merged(**batch).loss)
        # With AVX-512 BF16, bitsandbytes' own evaluation rounds its stored scales, or rejects these shapes.
        if has_line:
            with torch.no_grad():
                evaluated = merged.eval()(**batch).loss
            assert_close(evaluated, trained[-1][-1], rtol=1e-2, atol=0)  # 8-bit layers round the inputs here
        merged.save_pretrained(f"merged-{has_line}")
        stored = load_file(f"merged-{has_line}/model.safetensors")
        saved.append({name: each.flatten().view(torch.uint8) for name, each in stored.items()})
    assert_close(*trained, rtol=1e-4, atol=1e-5)  # the order of float32 sums
    assert_close(*saved)
    millrace.release(base)


@pytest.mark.parametrize("format", ["nf4", "int8"])
def test_copies_and_released_models_have_bitsandbytes_layers(format):
    save_llama()
    model, batch = load(**FORMATS[format]).train(), text(4, 9, 0)
    classes, expected = [type(each) for each in model.modules()], model(**batch).loss
    millrace.parallelize(model, hosts=HOSTS, verbose=False)
    model.load_state_dict({key: each for key, each in model.state_dict().items() if key.endswith("weight")})
    assert_close(model(**batch).loss, expected)
    assert_divided(model)
    copies = [copy.deepcopy(model), pickle.loads(pickle.dumps(model))]
    millrace.release(model)
    for each in (model, *copies):
        assert [type(module) for module in each.modules()] == classes
        assert each(**batch).loss.item() == pytest.approx(expected.item())


def test_an_8_bit_optimizer_is_reported():
    model = millrace.parallelize(LanguageModel(3, 64).float(), hosts=HOSTS, verbose=False)
    optimizer = bnb.optim.AdamW8bit(model.parameters())
    with pytest.warns(UserWarning, match="cannot run the update of AdamW8bit"):
        train_step(model, optimizer), train_step(model, optimizer)
    millrace.release(model)
