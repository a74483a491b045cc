"""A parallelized model in the trainers of Transformers, TRL, Lightning and Accelerate."""

import tempfile
from pathlib import Path

import accelerate
import datasets
import lightning
import peft
import pytest
import safetensors.torch
import torch
import transformers
import trl
from architectures import ARCHITECTURES, text
from autocasting import sentences, tokenizer
from parallelizing import (
    LAYOUTS,
    REPLICAS,
    STAGES,
    assert_ran_on,
    assert_same_script,
    descend,
    mlp,
    under_torchrun,
)
from torch.nn import functional as F
from torch.utils.data import DataLoader, TensorDataset

from millrace._convert.passes import rows
from millrace._parallel.calls import deferred

STEPS = 20


def arguments(**more):
    common = {"max_steps": STEPS, "logging_steps": 1, "per_device_train_batch_size": 4, "learning_rate": 1e-3}
    quiet = {"use_cpu": True, "bf16": False, "report_to": [], "disable_tqdm": True}
    # With the default epsilon, Adam turns the rounding of a gradient that should be 0 into a full step.
    return {"output_dir": tempfile.mkdtemp(dir="."), "adam_epsilon": 1e-5} | common | quiet | more


def logged(trainer, *keys):
    values = [entry[key] for entry in trainer.state.log_history for key in keys if key in entry]
    assert len(values) >= STEPS
    return values


def lora():
    return peft.LoraConfig(r=4, target_modules="all-linear", task_type="CAUSAL_LM")


def gpt2():
    return ARCHITECTURES["gpt2"]().model


def llama():
    return ARCHITECTURES["llama"]().model


def adapted_llama():
    return peft.get_peft_model(llama(), lora())


def transformers_trainer(wrap, make=gpt2):
    data = datasets.Dataset.from_dict(text(42, 9, 0))
    settings = arguments(gradient_accumulation_steps=2, save_steps=12, eval_strategy="steps", eval_steps=10)
    for checkpoint in (None, f"{settings['output_dir']}/checkpoint-12"):
        trainer = transformers.Trainer(
            wrap(make()),
            transformers.TrainingArguments(**settings),
            train_dataset=data,
            eval_dataset=data,
            compute_metrics=lambda found: {"largest": float(found.predictions.max())},
        )
        trainer.train(resume_from_checkpoint=checkpoint)
        yield logged(trainer, "loss", "grad_norm", "eval_loss", "eval_largest")


def sft_trainer(wrap, make=llama, adapter=lora):
    """TRL adds the adapter, after the model is parallelized."""
    data = datasets.Dataset.from_dict({"text": sentences()})
    model, settings = wrap(make()), trl.SFTConfig(**arguments())
    trainer = trl.SFTTrainer(
        model, settings, train_dataset=data, processing_class=tokenizer(), peft_config=adapter and adapter()
    )
    trainer.train()
    yield logged(trainer, "loss", "entropy", "mean_token_accuracy")


def dpo_trainer(wrap, make=adapted_llama, **options):
    data = datasets.Dataset.from_dict({key: sentences() for key in ("prompt", "chosen", "rejected")})
    model, settings = wrap(make()), trl.DPOConfig(**arguments())
    trainer = trl.DPOTrainer(
        model, args=settings, train_dataset=data, processing_class=tokenizer(), **options
    )
    trainer.train()
    yield logged(trainer, "loss", "rewards/margins")


class Classifier(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.save_hyperparameters({"scale": 2.0})
        self.network, self.losses = mlp().float(), []

    def forward(self, x):
        return self.network(x) * self.hparams.scale / (1 + self.current_epoch)

    def training_step(self, batch, index):
        loss = F.cross_entropy((self if index % 2 else self.network)(batch[0]), batch[1])
        self.log("loss", loss)
        self.losses.append(loss.item())
        return loss

    validation_step = training_step

    def configure_optimizers(self):
        return torch.optim.NAdam(self.parameters(), 0.01)


def lightning_trainer(wrap, **options):
    model = wrap(Classifier())
    loader = DataLoader(TensorDataset(torch.randn(62, 4), torch.arange(62) % 3), 8, shuffle=True)
    trainer = lightning.Trainer(
        max_steps=STEPS, gradient_clip_val=0.5, logger=False, enable_progress_bar=False, **options
    )
    trainer.fit(model, loader, loader)
    yield model.losses
    yield torch.load(trainer.checkpoint_callback.best_model_path)["state_dict"]


def accelerate_loop(wrap, make=gpt2, rate=0.1):
    accelerator = accelerate.Accelerator(cpu=True, gradient_accumulation_steps=2)
    model = wrap(make())
    model, optimizer = accelerator.prepare(model, torch.optim.SGD(model.parameters(), rate, momentum=0.9))
    folder = Path(tempfile.mkdtemp(dir="."))
    for step in range(2 * STEPS):
        with accelerator.accumulate(model):
            accelerator.backward(loss := model(**text(4, 6 + step % 3, step)).loss)
            optimizer.step()
            optimizer.zero_grad()
        yield loss
        if step == 9:
            accelerator.save_state(folder)
        elif step == 19:
            accelerator.load_state(folder)
    yield safetensors.torch.load_file(folder / "model.safetensors")


@pytest.mark.parametrize("layout", LAYOUTS)
@pytest.mark.parametrize(
    "script", [transformers_trainer, sft_trainer, dpo_trainer, lightning_trainer, accelerate_loop]
)
def test_library(script, layout):
    for explanation in assert_same_script(script, LAYOUTS[layout], tolerance=1e-4):
        assert_ran_on(explanation, LAYOUTS[layout])
        assert explanation.conversions < STEPS / 2


def test_accelerate_saves_every_tensor_from_shared_memory():
    assert_same_script(accelerate_loop, tolerance=1e-4, processes=2)


def test_trls_head_on_a_vocabulary_of_several_tiles():
    def script(wrap):
        model = gpt2()
        model.resize_token_embeddings(50257, mean_resizing=False)
        trl.trainer.utils.add_fused_lm_head(wrap(model), outputs=("log_probs", "entropy", "is_top1"))
        for seed in range(2):
            yield descend(model, -model(**text(4, 7 + seed, seed), fused_lm_head=True).log_probs.mean())

    assert_ran_on(assert_same_script(script, tolerance=1e-4)[0], STAGES)


def test_inside_the_libraries_own_ddp_wrappers():
    assert under_torchrun(__file__).count("equal in every process") == 2


if __name__ == "__main__":
    for script in (sft_trainer, lambda wrap: lightning_trainer(wrap, strategy="ddp", devices=2)):
        assert_ran_on(assert_same_script(script, tolerance=1e-4)[0], STAGES)
    print("equal in every process")


def test_a_padded_language_models_late_outputs_have_every_row(monkeypatch):
    monkeypatch.setattr(deferred, "LEAST_FLOPS", 0)
    sizes = {"hidden_size": 16, "intermediate_size": 32, "num_hidden_layers": 2, "num_attention_heads": 2}
    transformers.LlamaForCausalLM(transformers.LlamaConfig(vocab_size=50, **sizes)).save_pretrained("llama")
    kinds, layers, packed = [], [], rows.packed
    monkeypatch.setattr(rows, "packed", lambda *args: layers.append(packed(*args)) or layers[-1])

    def script(wrap):
        model = wrap(transformers.LlamaForCausalLM.from_pretrained("llama").train())
        ids, mask = torch.randint(50, (4, 24)), torch.arange(24) < torch.tensor([[24], [5], [9], [3]])
        for _ in range(2):
            output = model(input_ids=ids, attention_mask=mask.long(), labels=ids.where(mask, -100))
            yield descend(model, output.loss)
        late = output.logits, output.cache.layers[1].keys
        kinds[:] = map(type, late)
        yield from late

    assert_same_script(script, REPLICAS, tolerance=1e-5)
    assert kinds == [deferred.DeferredTensor] * 2
    assert all(any(node.name == "pack_rows" for node in layer.nodes) for layer in layers[1:4])
