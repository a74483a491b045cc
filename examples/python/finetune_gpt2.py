"""Fine-tunes distilgpt2 on a text file, and saves a model that Transformers loads."""

import argparse
from pathlib import Path

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

import millrace

MODEL = "distilbert/distilgpt2"

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("text", nargs="?", type=Path, default=Path("/usr/share/common-licenses/GPL-3"))
parser.add_argument("--epochs", type=int, default=2)
parser.add_argument("--steps", type=int, help="stop after this many steps")
parser.add_argument("--batch", type=int, default=8)
parser.add_argument("--length", type=int, default=128, help="tokens per sample")
parser.add_argument("--output", type=Path, default=Path("tuned"))
args = parser.parse_args()

tokenizer = AutoTokenizer.from_pretrained(MODEL)
tokens = torch.tensor(tokenizer(args.text.read_text(encoding="utf-8"), verbose=False).input_ids)
if len(tokens) < 10 * args.length:
    parser.error(f"{args.text} has {len(tokens)} tokens, fewer than ten samples; lower --length")
samples = [{"input_ids": row, "labels": row} for row in tokens.unfold(0, args.length, args.length)]
held_out = len(samples) // 10
train_set, test_set = samples[:-held_out], samples[-held_out:]

model = AutoModelForCausalLM.from_pretrained(MODEL)
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4)
settings = {"batch": args.batch, "clip_norm": 1.0, "max_steps": args.steps}

with millrace.Trainer(model, optimizer, train=settings) as trainer:
    before = trainer.evaluate(test_set, batch_size=args.batch)
    trainer.fit(train_set, epochs=args.epochs, batch_size=args.batch)
    after = trainer.evaluate(test_set, batch_size=args.batch)
print(f"test loss: {before['loss']:.3f} -> {after['loss']:.3f}")

model.save_pretrained(args.output)
tokenizer.save_pretrained(args.output)
