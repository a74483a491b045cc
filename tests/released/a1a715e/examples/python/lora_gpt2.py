"""Trains a LoRA adapter for distilgpt2 on a text file, and saves it for peft."""

import argparse
from pathlib import Path

import torch
from peft import LoraConfig, get_peft_model
from transformers import AutoModelForCausalLM, AutoTokenizer

import millrace

MODEL = "distilbert/distilgpt2"

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("text", nargs="?", type=Path, default=Path("/usr/share/common-licenses/GPL-3"))
parser.add_argument("--epochs", type=int, default=2)
parser.add_argument("--steps", type=int, help="stop after this many steps")
parser.add_argument("--batch", type=int, default=8)
parser.add_argument("--length", type=int, default=128, help="tokens per sample")
parser.add_argument("--output", type=Path, default=Path("adapter"))
args = parser.parse_args()

tokenizer = AutoTokenizer.from_pretrained(MODEL)
tokens = torch.tensor(tokenizer(args.text.read_text(encoding="utf-8"), verbose=False).input_ids)
if len(tokens) < 10 * args.length:
    parser.error(f"{args.text} has {len(tokens)} tokens, fewer than ten samples; lower --length")
samples = [{"input_ids": row, "labels": row} for row in tokens.unfold(0, args.length, args.length)]
held_out = len(samples) // 10
train_set, test_set = samples[:-held_out], samples[-held_out:]

lora = LoraConfig(task_type="CAUSAL_LM", r=8, lora_alpha=32, target_modules=["c_attn"], fan_in_fan_out=True)
model = get_peft_model(AutoModelForCausalLM.from_pretrained(MODEL), lora)
model.train()  # peft adds modules in training mode to a model in evaluation mode
model.print_trainable_parameters()  # the others get no gradient and no optimizer state
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
settings = {"batch": args.batch, "clip_norm": 1.0, "max_steps": args.steps}

with millrace.Trainer(model, optimizer, live=True, train=settings) as trainer:
    before = trainer.evaluate(test_set, batch_size=args.batch)
    trainer.fit(train_set, epochs=args.epochs, batch_size=args.batch)
    after = trainer.evaluate(test_set, batch_size=args.batch)
print(f"test loss: {before['loss']:.3f} -> {after['loss']:.3f}")

model.save_pretrained(str(args.output))
