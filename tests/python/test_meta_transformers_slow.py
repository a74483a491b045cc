"""Checkpoints of Transformers for models on the meta device."""

import pytest
import torch
import transformers
from peft import LoraConfig, get_peft_model
from safetensors.torch import save_file
from torch import nn
from training import TWO_STAGES, on_meta, sgd, train_eagerly

import millrace
from millrace._convert.module.state import named_tensors
from millrace._convert.weights.weights import FileWeights

pytestmark = pytest.mark.usefixtures("isolated")

LLAMA = transformers.LlamaConfig(
    vocab_size=40, hidden_size=16, intermediate_size=24, num_hidden_layers=2, num_attention_heads=2
)


def test_lora_on_a_llama_in_bfloat16():
    base = transformers.LlamaForCausalLM(LLAMA)
    base.bfloat16().save_pretrained("base", max_shard_size="5KB")
    lora = LoraConfig(r=2, target_modules=["q_proj"], init_lora_weights=False)
    expected = get_peft_model(
        transformers.LlamaForCausalLM.from_pretrained("base", dtype=torch.float32), lora
    )
    model = get_peft_model(on_meta(transformers.LlamaForCausalLM, LLAMA), lora)
    with pytest.raises(millrace.Error, match=r"no values for '.*lora_A.*to_empty"):
        millrace.Trainer(model, sgd(model), weights="base")
    adapter = {name: t.clone() for name, t in expected.state_dict().items() if "lora_" in name}
    model.load_state_dict(adapter, strict=False, assign=True)
    tokens = torch.randint(40, (4, 9))
    batches = [{"input_ids": tokens, "labels": tokens}] * 2
    losses = train_eagerly(expected, sgd(expected), None, batches)
    with millrace.Trainer(model, sgd(model), weights="base", parallel=TWO_STAGES) as trainer:
        assert [trainer.step(batch) for batch in batches] == pytest.approx(losses, abs=1e-5)
        assert trainer.verify(batches[0]).equal
        torch.testing.assert_close(trainer.state_dict(), expected.state_dict())


def test_transformers_prefix_legacy_names_and_a_new_head():
    sizes = {"vocab_size": 20, "hidden_size": 8, "intermediate_size": 8, "num_attention_heads": 1}
    config = transformers.BertConfig(num_hidden_layers=1, **sizes)
    base = transformers.BertModel(config)
    state = {name.replace("LayerNorm.weight", "LayerNorm.gamma"): t for name, t in base.state_dict().items()}
    save_file(state | {"cls.bias": torch.ones(1)}, "base.safetensors")
    model = on_meta(transformers.BertForSequenceClassification, config)
    model.classifier = nn.Linear(8, 2)
    with pytest.warns(UserWarning, match="no place for 'cls.bias'"):
        values = FileWeights(model, "base.safetensors").read_all(model)
    torch.testing.assert_close(values, {f"bert.{name}": t for name, t in named_tensors(base).items()})
    save_file({f"bert.{name}": tensor for name, tensor in state.items()}, "headed.safetensors")
    model = on_meta(transformers.BertModel, config)
    torch.testing.assert_close(FileWeights(model, "headed.safetensors").read_all(model), named_tensors(base))


def test_transformers_loads_an_export():
    expected = transformers.LlamaForCausalLM(LLAMA)
    expected.save_pretrained("base")
    tokens = torch.randint(40, (4, 9))
    batch = {"input_ids": tokens, "labels": tokens}
    train_eagerly(expected, sgd(expected), None, [batch])
    model = on_meta(transformers.LlamaForCausalLM, LLAMA)
    with millrace.Trainer(model, sgd(model), weights="base", parallel=TWO_STAGES) as trainer:
        trainer.step(batch)
        trainer.export_weights("tuned", max_shard_bytes=5000)
    tuned = transformers.AutoModelForCausalLM.from_pretrained("tuned")
    torch.testing.assert_close(tuned.state_dict(), expected.state_dict())
