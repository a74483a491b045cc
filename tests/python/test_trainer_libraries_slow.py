"""Trainer with models, data, optimizers and schedulers of other libraries."""

import contextlib
import copy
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
from training import assert_same_weights, mlp, sgd, train_eagerly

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
