"""Batches of many sizes need few conversions."""

import copy
import random

import pytest
import torch
import torchvision
import transformers

import millrace

SIZES = {"vocab_size": 50, "hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 2}
HEADS = {"num_attention_heads": 2, "num_key_value_heads": 1, "head_dim": 8}
LANGUAGE_MODELS = {
    "mistral": {"sliding_window": 8},
    "qwen3_5_text": {  # in chunks of 64
        "layer_types": ["linear_attention", "full_attention"],
        "linear_num_key_heads": 1,
        "linear_num_value_heads": 2,
        "linear_key_head_dim": 8,
        "linear_value_head_dim": 8,
    },
}


def count_conversions(model, batches, loss):
    """Also compares each loss and gradient with PyTorch's."""
    expected = copy.deepcopy(model)
    millrace.parallelize(model, parallel={"stages": 2, "microbatches": 2}, train={"fallback": "error"})
    for batch in batches:
        results = []
        for each in (model, expected):
            each.zero_grad()
            (value := loss(each, batch)).backward()
            results.append((value, [weight.grad for weight in each.parameters()]))
        torch.testing.assert_close(*results, equal_nan=True)
    conversions = millrace.explain(model).conversions
    millrace.release(model)
    return conversions


def padded(count, length):
    tokens, mask = (
        torch.randint(50, (count, length)),
        torch.arange(length) <= torch.randint(length, (count, 1)),
    )
    return {"input_ids": tokens, "attention_mask": mask.long(), "labels": tokens.where(mask, -100)}


@pytest.mark.parametrize("kind", LANGUAGE_MODELS)
def test_fifty_lengths(kind):
    config = transformers.AutoConfig.for_model(kind, **SIZES | HEADS | LANGUAGE_MODELS[kind])
    draw = random.Random(0).randint
    lengths = [256, 64, 128, 1, 2, 3, 4, 7, 8, *(draw(1, 256) for _ in range(41))]
    batches = [padded(draw(2, 6), length) for length in lengths]
    model = transformers.AutoModelForCausalLM.from_config(config)
    assert count_conversions(model, batches, lambda each, batch: each(**batch).loss) <= 8


def test_multi_scale_training():
    model = torchvision.models.DenseNet(4, (1, 1, 1), 4, num_classes=3).double().eval()
    sizes = [(64, 64), (96, 96), (64, 80), (71, 133), (128, 65), (40, 50)]
    batches = [torch.randn(4, 3, *size).double() for size in sizes]
    assert count_conversions(model, batches, lambda each, batch: each(batch).square().mean()) == 2
