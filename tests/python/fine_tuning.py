"""TRL's supervised fine-tuning of a tiny Llama."""

import datasets
import peft
import torch
import transformers
import trl
from architectures import VOCABULARY
from autocasting import sentences, tokenizer


def save_llama(folder="base", dtype=torch.float32, **options):
    sizes = {"vocab_size": VOCABULARY, "hidden_size": 64, "intermediate_size": 96, "num_hidden_layers": 3}
    tokens = {"pad_token_id": 0, "eos_token_id": 1, "bos_token_id": 2}
    config = transformers.LlamaConfig(**sizes | tokens | options, num_attention_heads=2)
    transformers.LlamaForCausalLM(config).to(dtype).save_pretrained(folder)
    return folder


def lora(**options):
    return peft.LoraConfig(target_modules=["q_proj", "v_proj"], task_type="CAUSAL_LM", **options)


def fine_tune(model, adapter=None, **options):
    """Returns the trainer and its losses. Adam's large epsilon keeps it from amplifying rounding."""
    torch.manual_seed(1)
    data = datasets.Dataset.from_dict({"text": sentences() + sentences()})
    settings = {"learning_rate": 1e-2, "adam_epsilon": 1e-3, "logging_steps": 1, "disable_tqdm": True}
    arguments = trl.SFTConfig("out", use_cpu=True, **settings | options)
    trainer = trl.SFTTrainer(
        model, arguments, train_dataset=data, processing_class=tokenizer(), peft_config=adapter
    )
    trainer.train()
    return trainer, torch.tensor([each["loss"] for each in trainer.state.log_history if "loss" in each])
