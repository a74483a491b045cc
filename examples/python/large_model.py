"""Fine-tunes a language model on a text file, in processes that each hold only their own layers."""

import argparse
from pathlib import Path

import torch
from transformers import AutoConfig, AutoModelForCausalLM, AutoTokenizer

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
samples = [{"input_ids": row, "labels": row} for row in tokens.unfold(0, args.length, args.length)]

config = AutoConfig.from_pretrained(args.model)
with torch.device("meta"):  # shapes without values
    model = AutoModelForCausalLM.from_config(config).float()  # type: ignore[no-untyped-call]
optimizer = torch.optim.AdamW(model.parameters(), lr=5e-5)
parallel, train = {"stages": args.processes}, {"clip_norm": 1.0, "max_steps": args.steps}

with millrace.Trainer(
    model, optimizer, weights=args.model, processes=args.processes, parallel=parallel, train=train
) as trainer:
    trainer.fit(samples, batch_size=args.batch)
    trainer.export_weights(args.output)  # closing writes nothing back to a model on the meta device
tokenizer.save_pretrained(args.output)
