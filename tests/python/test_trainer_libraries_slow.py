"""Trainer with models, data, optimizers and schedulers of other libraries."""

import contextlib
import copy
import os
import shutil
import subprocess
from pathlib import Path

import datasets
import peft
import pytest
import timm.optim
import timm.scheduler
import torch
import transformers
from torch.nn import functional as F
from trainer_scripts import (
    BATCHES,
    Stop,
    adam,
    assert_optimizer_resumes,
    callback,
    stop_at,
    trainer_of,
)
from training import assert_same_weights, mlp, on_meta, sgd, train_eagerly

import millrace

TOKENS = torch.arange(24).view(4, 6) % 11


@pytest.mark.parametrize("kind", ["whole", "peft", "add_adapter"])
def test_exported_weights_load_in_transformers_and_peft(kind):
    model = saved_base()
    model.generation_config.max_new_tokens = 7
    lora = peft.LoraConfig(task_type="CAUSAL_LM", fan_in_fan_out=True, modules_to_save=["ln_f"])
    if kind == "peft":
        model = peft.get_peft_model(model, lora)
    elif kind == "add_adapter":
        model.add_adapter(lora)
    initial = copy.deepcopy(model).eval()
    rows = datasets.Dataset.from_dict(
        {"input_ids": TOKENS.tolist(), "labels": TOKENS.tolist(), "text": list("abcd")}
    )
    with trainer_of(model.train(), adam(model), loss=None) as trainer:
        trainer.fit(rows, batch_size=2)
        trainer.export_weights("tuned", max_shard_bytes=1000)  # which the next export replaces
        trainer.fit(rows, batch_size=2)
        result = trainer.evaluate(rows, metrics={"top": lambda outputs, labels: outputs.logits.max()})
        trainer.export_weights("tuned")
    loader = peft.AutoPeftModelForCausalLM if kind == "peft" else transformers.AutoModelForCausalLM
    loaded, logits = loader.from_pretrained("tuned"), model.eval()(TOKENS).logits
    torch.testing.assert_close(loaded(TOKENS).logits, logits)
    assert not torch.allclose(initial(TOKENS).logits, logits)
    assert result["top"] == pytest.approx(logits.max().item(), abs=1e-5)
    assert transformers.GenerationConfig.from_pretrained("tuned").max_new_tokens == 7


def saved_base():
    config = transformers.GPT2Config(
        vocab_size=11, n_embd=8, n_layer=1, n_head=2, bos_token_id=0, eos_token_id=0
    )
    transformers.GPT2LMHeadModel(config).save_pretrained("base")
    return transformers.AutoModelForCausalLM.from_pretrained("base")


def with_lora(model):
    return peft.get_peft_model(model, peft.LoraConfig(task_type="CAUSAL_LM", fan_in_fan_out=True)).train()


def test_an_export_into_the_folder_of_the_base_adds_only_adapters():
    model, batch = saved_base(), {"input_ids": TOKENS, "labels": TOKENS}
    before = {path: path.read_bytes() for path in Path("base").iterdir()}
    with trainer_of(model, loss=None) as trainer:
        trainer.plan(batch)
        with pytest.raises(millrace.Error, match="choose another"):
            trainer.export_weights("base")
    model = with_lora(model)
    with trainer_of(model, loss=None) as trainer:
        for _ in range(2):
            trainer.step(batch)
            trainer.export_weights("base")
    assert {path: path.read_bytes() for path in before} == before
    loaded = peft.AutoPeftModelForCausalLM.from_pretrained(str(Path("base").resolve()), is_trainable=True)
    torch.testing.assert_close(loaded.eval()(TOKENS).logits, model.eval()(TOKENS).logits)
    with trainer_of(loaded, loss=None) as trainer:
        trainer.plan(batch)
        with pytest.raises(millrace.Error, match="overwrite the adapter"):
            trainer.export_weights("base")


def export_after_a_step(model, folder="tuned", **options):
    with trainer_of(model, loss=None, **options) as trainer:
        trainer.step({"input_ids": TOKENS, "labels": TOKENS})
        trainer.export_weights(folder)


def assert_loads_as(model, folder="tuned"):
    loaded = transformers.AutoModelForCausalLM.from_pretrained(folder)
    torch.testing.assert_close(loaded(TOKENS).logits, model.eval()(TOKENS).logits)


@pytest.mark.parametrize("origin", ["files", "hub_cache", "from_config", "edited", "no_files"])
def test_an_export_omits_only_a_base_that_equals_its_files(origin, monkeypatch):
    base = saved_base()
    if origin == "hub_cache":
        shutil.copytree("base", "hub/models--owner--model/snapshots/main")
        monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", "hub")
        base.name_or_path = "owner/model"
    elif origin == "from_config":
        base = transformers.AutoModelForCausalLM.from_config(transformers.AutoConfig.from_pretrained("base"))
    elif origin == "edited":
        base.transformer.h[0].attn.c_attn.weight.detach().add_(torch.rand(8, 24))
    elif origin == "no_files":
        Path("base/model.safetensors").unlink()
    model = with_lora(base)
    if origin == "hub_cache":
        model.peft_config["default"].base_model_name_or_path = "base"  # so that peft asks no server
    export_after_a_step(model)
    assert Path("tuned/config.json").exists() == (origin not in ("files", "hub_cache"))
    assert_loads_as(model)


@pytest.mark.parametrize(
    "config", [peft.LoraConfig(task_type="SEQ_CLS"), peft.LoraConfig(trainable_token_indices=[1])]
)
def test_modules_that_adapters_replace_are_no_change_of_the_base(config):
    saved_base()
    base = transformers.AutoModelForSequenceClassification.from_pretrained("base", pad_token_id=0)
    if not config.task_type:
        base = saved_base()
    model = peft.get_peft_model(base, config)
    with trainer_of(model, loss=None) as trainer:
        trainer.step({"input_ids": TOKENS, "labels": TOKENS[:, 0] % 2 if config.task_type else TOKENS})
        trainer.export_weights("tuned")
    assert not list(Path("tuned").glob("model*"))


def test_an_export_of_adapters_leaves_no_other_base_unmentioned():
    export_after_a_step(saved_base())
    export_after_a_step(model := with_lora(saved_base()))
    assert_loads_as(model)
    transformers.GPT2LMHeadModel(model.config).save_pretrained("foreign")
    with pytest.warns(UserWarning, match="foreign holds other weights"):
        export_after_a_step(model, "foreign")
    with trainer_of(model, loss=None) as trainer:
        trainer.step({"input_ids": TOKENS, "labels": TOKENS})
        model.merge_adapter()
        with pytest.warns(UserWarning, match="adapters are merged"):
            trainer.export_weights("merged")
    assert_loads_as(model, "merged")


@pytest.mark.filterwarnings("ignore:.*(Python|quantize leaves out)")
@pytest.mark.parametrize("falls_back", [False, True])
def test_the_export_of_a_quantized_model_has_its_trained_head(falls_back):
    sizes = {"vocab_size": 11, "hidden_size": 32, "intermediate_size": 32, "num_attention_heads": 2}
    model = transformers.LlamaForCausalLM(transformers.LlamaConfig(num_hidden_layers=1, **sizes))
    model.model.requires_grad_(False)
    if falls_back:
        model.lm_head.weight.register_hook(lambda gradient: gradient)
    with pytest.warns(UserWarning, match="leaves out the 7 quantized weights"):
        export_after_a_step(model, quantize="int8", run_dir="run")
    command = [os.environ["MILLRACE"], "export", "run", "--out", "out.safetensors"]
    done = subprocess.run(command, check=True, capture_output=True, text=True, timeout=120)
    assert "leaves out the quantized weights" in done.stderr
    for path in ("tuned", "out.safetensors"):
        stored = millrace._native.map_weights(path)
        assert len(stored) == len(model.state_dict()) - 7
        assert torch.equal(stored["lm_head.weight"], model.lm_head.weight)


def test_a_model_on_the_meta_device_saves_a_given_state_dict():
    expected = saved_base()
    model = on_meta(transformers.GPT2LMHeadModel, expected.config)
    with trainer_of(model, loss=None, weights="base") as trainer:
        model.save_pretrained("out", state_dict=trainer.state_dict())
    assert_loads_as(expected, "out")


@pytest.mark.parametrize("weights", [None, "base"])
def test_adapters_are_current_between_calls(weights):
    model, batch = with_lora(saved_base()), {"input_ids": TOKENS, "labels": TOKENS}
    for module in model.modules():
        for name, weight in list(module.named_parameters(recurse=False)) if weights else ():
            if not weight.requires_grad:
                setattr(module, name, torch.nn.Parameter(weight.to("meta"), False))
    model.tie_weights()
    with trainer_of(model, loss=None, weights=weights) as trainer:
        trainer.step(batch)
        trained = {name: value for name, value in trainer.state_dict().items() if "lora_" in name}
        assert all(value.any() for value in trained.values())
        torch.testing.assert_close({name: model.state_dict()[name] for name in trained}, trained)


@pytest.mark.parametrize("shuffles", [False, True])
def test_a_stream_of_datasets_resumes(shuffles):
    def run(**options):
        x, y = map(torch.cat, zip(*BATCHES, strict=True))
        rows = datasets.Dataset.from_dict({"x": x.tolist(), "y": y.tolist()}).to_iterable_dataset(
            num_shards=2
        )
        rows = rows.shuffle(seed=0, buffer_size=16) if shuffles else rows
        with contextlib.suppress(Stop), trainer_of(model := mlp(), **options) as trainer:
            trainer.fit(rows.map(dict), epochs=3, batch_size=8, collate_fn=collate)
        return model

    def collate(rows):
        return torch.tensor([row["x"] for row in rows]).double(), torch.tensor([row["y"] for row in rows])

    for stop in (stop_at(2), callback(on_epoch=stop_at(6)), stop_at(9), stop_at(0)):
        resumed = run(run_dir="run", resume="auto", callbacks=[stop])
    assert_same_weights(resumed, run(), 0)


@pytest.mark.parametrize("name", ["lion", "lamb", "madgrad", "lookahead_adam"])
def test_an_optimizer_of_timm(name):
    assert_optimizer_resumes(lambda model: timm.optim.create_optimizer_v2(model, name, lr=0.01))


@pytest.mark.parametrize("in_epochs", [False, True])
def test_a_scheduler_of_timm(in_epochs):
    def make(model):
        return timm.scheduler.CosineLRScheduler(sgd(model), 20, warmup_t=2, t_in_epochs=in_epochs)

    scheduler = make(expected := mlp())
    for step, batch in enumerate(BATCHES * 3, 1):
        train_eagerly(expected, scheduler.optimizer, F.cross_entropy, [batch])
        scheduler.step_update(step)
        scheduler.step(step // len(BATCHES))
    scheduler = make(model := mlp())
    with trainer_of(model, scheduler.optimizer, lr_scheduler=scheduler) as trainer:
        trainer.fit(BATCHES, epochs=3)
    assert_same_weights(model, expected)
