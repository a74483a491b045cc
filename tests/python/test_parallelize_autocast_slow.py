"""All small architectures under autocast, and TRL's trainers with their default precision."""

import datasets
import peft
import pytest
import torch
import trl
from architectures import ARCHITECTURES
from autocasting import (
    assert_trains_as_pytorch,
    assert_trl_trains_on_two_stages,
    onednn_runs,
    sentences,
    tokenizer,
)


@pytest.mark.parametrize("instructions", [True, False])
@pytest.mark.parametrize("name", ARCHITECTURES)
def test_architecture(name, instructions, monkeypatch):
    monkeypatch.setattr(torch.backends.mkldnn, "enabled", instructions and onednn_runs(name))
    assert assert_trains_as_pytorch(ARCHITECTURES[name]()).native_share == 1


def llama():
    return ARCHITECTURES["llama"]().model


def llama_with_adapters():
    lora = peft.LoraConfig(r=4, target_modules="all-linear", task_type="CAUSAL_LM", init_lora_weights=False)
    return peft.get_peft_model(llama(), lora)


def dpo_trainer(model, **arguments):
    data = datasets.Dataset.from_dict({key: sentences() for key in ("prompt", "chosen", "rejected")})
    settings = trl.DPOConfig(**arguments)
    return trl.DPOTrainer(model, args=settings, train_dataset=data, processing_class=tokenizer())


def test_dpo():
    assert_trl_trains_on_two_stages(llama_with_adapters, dpo_trainer, steps=4)


def grpo_trainers():
    completions = []

    def reward(completion_ids, **_):
        return [float(sum(ids) % 5) for ids in completion_ids]

    class SameCompletions(trl.GRPOTrainer):
        """Rounding changes what is sampled, so later runs get the first run's completions."""

        def _generate_single_turn(self, *args, **kwargs):
            if len(completions) == self.state.global_step:
                completions.append(super()._generate_single_turn(*args, **kwargs))
            return completions[self.state.global_step]

    def trainer(model, **arguments):
        data = datasets.Dataset.from_dict({"prompt": sentences()})
        settings = trl.GRPOConfig(max_completion_length=8, **arguments)
        return SameCompletions(model, reward, settings, train_dataset=data, processing_class=tokenizer())

    return trainer


def test_grpo():
    assert_trl_trains_on_two_stages(llama, grpo_trainers(), steps=4)
