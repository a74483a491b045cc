"""Trains a LoRA adapter for distilgpt2 on a text file, and saves it for peft."""

import argparse
import itertools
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
samples = tokens.unfold(0, args.length, args.length)
held_out = len(samples) // 10
train_set, test_set = samples[:-held_out], samples[-held_out:]

lora = LoraConfig(task_type="CAUSAL_LM", r=8, lora_alpha=32, target_modules=["c_attn"], fan_in_fan_out=True)
model = millrace.parallelize(get_peft_model(AutoModelForCausalLM.from_pretrained(MODEL), lora))
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)


@torch.no_grad()
def test_loss() -> float:
    model.eval()
    return float(sum(len(x) * model(x, labels=x).loss for x in torch.split(test_set, args.batch)) / held_out)


before = test_loss()
model.train()
epochs = (torch.split(train_set[torch.randperm(len(train_set))], args.batch) for _ in range(args.epochs))
for batch in itertools.islice(itertools.chain.from_iterable(epochs), args.steps):
    model(batch, labels=batch).loss.backward()
    torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
    optimizer.step()
    optimizer.zero_grad()
print(f"test loss: {before:.3f} -> {test_loss():.3f}")

model.save_pretrained(str(args.output))
