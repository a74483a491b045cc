"""Fine-tunes a language model on a text file, in processes that each hold only their own layers.

With `millrace run --hosts hosts.txt large_model.py`, those hosts replace the local processes.
"""

import argparse
from pathlib import Path

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

import millrace

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("text", nargs="?", type=Path, default=Path("/usr/share/common-licenses/GPL-3"))
parser.add_argument("--model", default="distilbert/distilgpt2", help="a folder, or a name on Hugging Face")
parser.add_argument("--processes", type=int, default=4)
parser.add_argument("--steps", type=int, help="stop after this many steps")
parser.add_argument("--batch", type=int, default=4)
parser.add_argument("--length", type=int, default=128, help="tokens per sample")
parser.add_argument("--output", type=Path, default=Path("tuned"))
args = parser.parse_args()

tokenizer = AutoTokenizer.from_pretrained(args.model)
tokens = torch.tensor(tokenizer(args.text.read_text(encoding="utf-8"), verbose=False).input_ids)
if len(tokens) < args.length:
    parser.error(f"{args.text} has {len(tokens)} tokens, fewer than one sample; lower --length")
samples = tokens.unfold(0, args.length, args.length)

model = millrace.load_pretrained(args.model, AutoModelForCausalLM, dtype="float32")  # reads no weights yet
model = millrace.parallelize(model.train(), hosts=["localhost"] * args.processes)
optimizer = torch.optim.AdamW(model.parameters(), lr=5e-5)
for batch in torch.split(samples[torch.randperm(len(samples))], args.batch)[: args.steps]:
    loss = model(batch, labels=batch, use_cache=False).loss
    loss.backward()
    torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
    optimizer.step()
    optimizer.zero_grad()
    print(f"loss {loss:.3f}")

model.save_pretrained(args.output)
tokenizer.save_pretrained(args.output)
