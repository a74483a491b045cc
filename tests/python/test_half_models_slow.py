"""16-bit models in further layouts and architectures, and a pretrained one as it loads."""

import peft
import pytest
import torch
import transformers
from safetensors.torch import save_file
from test_half_models import PIPELINE, STRICT, Mixed, assert_same_gradients, assert_within_rounding, words
from torch import nn
from torch.nn import functional

import millrace

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"


@pytest.mark.parametrize("interface", ["parallelize", "Trainer"])
def test_lora_on_a_pretrained_model_with_its_defaults(interface):
    load = transformers.AutoModelForCausalLM.from_pretrained
    model = peft.get_peft_model(load(MODEL), peft.LoraConfig(task_type="CAUSAL_LM")).train()
    texts = ["A millrace carries water to the wheel of a mill.", "The miller opens the sluice at dawn."]
    batch = dict(transformers.AutoTokenizer.from_pretrained(MODEL)(texts, padding=True, return_tensors="pt"))
    batch["labels"] = batch["input_ids"].masked_fill(batch["attention_mask"] == 0, -100)
    initial = model(**batch).loss.item()
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
    if interface == "Trainer":
        with millrace.Trainer(model, optimizer, parallel={"stages": 2}) as trainer:
            losses = [trainer.step(batch) for _ in range(20)]
            assert len(trainer.plan(batch).stages) == 2
            assert trainer.verify(batch)
            trainer.export_weights("tuned")
    else:
        millrace.parallelize(model, parallel={"stages": 2}, train=STRICT)
        losses = []
        for _ in range(20):
            optimizer.zero_grad()
            loss = model(**batch).loss
            loss.backward()
            optimizer.step()
            losses.append(loss.item())
        explanation = millrace.explain(model)
        assert (explanation.stages, explanation.native_share) == (2, 1)
        model.save_pretrained("tuned")
        millrace.release(model)
    assert {weight.dtype for weight in model.parameters() if not weight.requires_grad} == {torch.bfloat16}
    assert losses[0] == pytest.approx(initial, rel=2 * torch.finfo(torch.bfloat16).eps)
    assert peft.PeftModel.from_pretrained(load(MODEL), "tuned")(**batch).loss < initial / 2


LAYOUTS = {
    "replicas": {"parallel": {"replicas": 2}, "live": True},
    "processes": {"parallel": PIPELINE, "processes": 2, "live": True},
    "sharded": {"parallel": {"replicas": 2, "shard": "zero-3"}},
    "split": {"parallel": {"workers": 2, "split": "tensor"}},
    "balanced": {"parallel": PIPELINE | {"assignment": "balanced"}},
    "loss scaling": {"parallel": PIPELINE, "train": {"precision": "fp16", "loss_scale": 64}},
    "meta": {"parallel": PIPELINE, "weights": "initial.safetensors"},
}


def llama():
    sizes = {"hidden_size": 16, "intermediate_size": 32, "num_hidden_layers": 1, "num_attention_heads": 2}
    config = transformers.LlamaConfig(vocab_size=20, tie_word_embeddings=True, **sizes)
    return transformers.AutoModelForCausalLM.from_config(config, dtype=torch.float16)


@pytest.mark.parametrize("name", LAYOUTS)
def test_a_step_in_float16_equals_pytorch(name):
    model, tokens = llama(), torch.randint(20, (4, 9))
    mask = torch.arange(9) < torch.tensor([[9], [4], [7], [5]])
    batch = {"input_ids": tokens, "attention_mask": mask.long(), "labels": tokens.where(mask, -100)}
    model(**batch).loss.backward()
    expected = {key: (weight - weight.grad).detach() for key, weight in model.named_parameters()}
    if name == "meta":
        save_file(dict(model.named_parameters()), "initial.safetensors")
        with torch.device("meta"):
            model = llama()
    with millrace.Trainer(model, torch.optim.SGD(model.parameters(), lr=1), **LAYOUTS[name]) as trainer:
        assert trainer.verify(batch)
        trainer.step(batch)
        trainer.evaluate([batch])
        trainer.export_weights("tuned")
    for key, weight in transformers.AutoModelForCausalLM.from_pretrained("tuned").named_parameters():
        assert_within_rounding(weight, expected[key], torch.float16)


class Recurrent(nn.LSTM):
    def forward(self, x):
        return super().forward(x.flatten(2))[0][:, -1]


def convolutional():
    return nn.Sequential(nn.Conv2d(2, 4, 3), nn.BatchNorm2d(4), nn.Dropout(), nn.Flatten(), nn.Linear(16, 3))


@pytest.mark.parametrize("make", [convolutional, lambda: Recurrent(16, 3, 2, batch_first=True)])
def test_other_operators(make):
    model, batch = make().bfloat16(), (torch.randn(8, 2, 4, 4).bfloat16(), torch.randint(3, (8,)))
    optimizer = torch.optim.Adagrad(model.parameters())
    with millrace.Trainer(model, optimizer, loss=functional.cross_entropy, parallel=PIPELINE) as trainer:
        trainer.step(batch)
        assert trainer.verify(batch)
    model.zero_grad()
    assert_same_gradients(model.eval(), batch[0], torch.bfloat16)


def test_parallelize_over_processes():
    assert_same_gradients(Mixed(torch.float16), words()[0], torch.float16, processes=2)


def test_float64_beside_float32():
    model = Mixed(torch.float64)
    optimizer = torch.optim.Adam(model.parameters())
    with millrace.Trainer(model, optimizer, loss=functional.cross_entropy, parallel=PIPELINE) as trainer:
        trainer.step(words())
        assert trainer.verify(words())
    assert_same_gradients(model, words()[0], torch.float32)
