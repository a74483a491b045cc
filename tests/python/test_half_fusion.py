"""Fused operators in 16 bits: they are found, and are as close to float64 as PyTorch."""

import copy

import peft
import pytest
import torch
from autocasting import gradient
from converting import operators
from test_convert_dead_rows import library, random_batch
from training import FULL

import millrace
from millrace._convert import convert_training

pytestmark = pytest.mark.usefixtures("isolated")
KINDS = {"LlamaForCausalLM": {}, "GemmaForCausalLM": {"head_dim": 8, "num_key_value_heads": 1}}


def adapted(model):
    """The adapters are small, as trained ones are. With large ones, single roundings decide the error."""
    model = peft.get_peft_model(model, peft.LoraConfig(r=4, lora_alpha=6, target_modules="all-linear"))
    for name, weight in model.named_parameters():
        if "lora_B" in name:
            torch.nn.init.normal_(weight, std=0.02)
    return model


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16][: 1 + FULL], ids=str)
@pytest.mark.parametrize(
    ("kind", "lora"), [(kind, lora) for kind in KINDS for lora in (True, False)][: 1 + 3 * FULL]
)
def test_gradients_are_as_exact_as_pytorchs(kind, lora, dtype):
    torch.manual_seed(0)
    theirs = library(kind, **KINDS[kind]).to(dtype)
    theirs = adapted(theirs) if lora else theirs
    exact = copy.deepcopy(theirs).double()
    ours = millrace.parallelize(copy.deepcopy(theirs), train={"fallback": "error"}, verbose=False)
    gradients = []
    for seed in range(8):
        for model in (ours, theirs, exact):
            model.zero_grad()
            with torch.autocast("cpu", dtype, enabled=model is not exact):
                loss = model(**random_batch(seed)).loss
            (loss * 256).backward()
        gradients.append(torch.stack([gradient(model) for model in (ours, theirs, exact)]))
    found, expected, reference = torch.cat(gradients, 1)
    assert 0 < (found - reference).norm() <= 1.2 * (expected - reference).norm() < 0.1 * reference.norm()


def test_a_block_has_no_casts_around_its_fused_operators():
    model = library("LlamaForCausalLM").bfloat16()
    block = convert_training(model, random_batch(0), None).manifest["layers"][1]
    found = operators(block["input_gradient"])
    assert {"millrace::rms_norm_backward", "millrace::rotary"} <= set(found)
    assert "aten::_to_copy" not in found
