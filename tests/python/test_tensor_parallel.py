"""Tensor parallelism for converted models, against the eager module."""

import re

import pytest
import torch
from architectures import ARCHITECTURES, TRANSFORMER, Case, tagged_text, text, token_loss
from converting import Encoder
from torch import nn
from training import FULL, eager_loss, flat, mlp, points, sgd, train_eagerly

import millrace

TENSOR = {"split": "tensor", "split_parts": 2}
THREE_AXES = TENSOR | {"workers": 8, "stages": 2, "replicas": 2, "microbatches": 2, "shard": "zero-1"}


def grouped_queries():
    from transformers import LlamaConfig, LlamaForCausalLM

    torch.manual_seed(0)
    config = LlamaConfig(**TRANSFORMER | {"num_attention_heads": 4}, num_key_value_heads=2)
    return Case(LlamaForCausalLM(config), None, text)


def encoder(dropout=0.0):
    torch.manual_seed(0)
    return Case(Encoder(dropout), token_loss, tagged_text)


# The model, and the weight matrices that stay whole.
CASES = {
    "gpt2": (ARCHITECTURES["gpt2"], r"wte|wpe"),
    "grouped-queries": (grouped_queries, r"embed_tokens|lm_head"),
}
if FULL:
    CASES |= {
        "encoder": (encoder, r"embedding|head"),
        "one-key-head": (ARCHITECTURES["llama"], r"embed_tokens|lm_head|[kv]_proj"),
        "bert": (ARCHITECTURES["bert"], r"embeddings|transform"),
        "vit": (ARCHITECTURES["vit"], r"class_token|conv_proj|pos_embedding|heads"),
        "t5": (ARCHITECTURES["t5"], r"shared|relative_attention_bias"),
    }


@pytest.mark.parametrize("name", CASES)
def test_blocks_follow_eager_pytorch(name):
    make, stays_whole = CASES[name]
    case, expected = make(), make().model
    batches = [case.batch(6, 9, 0), case.batch(3, 12, 1), case.batch(5, 7, 2)]
    initial = flat(expected)
    losses = train_eagerly(expected, sgd(expected), case.loss, batches, clip_norm=0.5)
    with millrace.Trainer(
        case.model,
        sgd(case.model),
        loss=case.loss,
        parallel=THREE_AXES | {"schedule": "zb-h1"},
        train={"clip_norm": 0.5},
    ) as trainer:
        assert [trainer.step(batch) for batch in batches] == pytest.approx(losses, abs=1e-4)
        [note] = re.findall("stay whole: (.*)", repr(trainer.plan(batches[0])))
        evaluated = trainer.evaluate([batches[0]])["loss"]
    assert (flat(case.model) - flat(expected)).norm() <= 2e-3 * (flat(expected) - initial).norm()
    assert evaluated == pytest.approx(eager_loss(expected.eval(), case.loss, batches[0]).item(), abs=1e-4)
    matrices = [name for name, weight in expected.named_parameters() if weight.dim() > 1]
    assert set(note.split(", ")) == {name for name in matrices if re.search(stays_whole, name)}


def test_dropout_inside_a_block_over_processes():
    case = encoder(dropout=0.3)
    model = case.model.double()
    parallel = TENSOR | {"workers": 2, "stages": 1}
    with millrace.Trainer(model, sgd(model), loss=case.loss, parallel=parallel, processes=2) as trainer:
        result = trainer.verify(case.batch(3, 7, 0))
    assert result.equal, result


def test_a_model_without_a_block_is_rejected():
    model = mlp()
    parallel = {"workers": 3, "stages": 1, "split": "tensor"}
    with (
        pytest.raises(millrace.Error, match="needs an attention or feed-forward block"),
        millrace.Trainer(model, sgd(model), loss=nn.CrossEntropyLoss(), parallel=parallel) as trainer,
    ):
        trainer.step(points(4))
