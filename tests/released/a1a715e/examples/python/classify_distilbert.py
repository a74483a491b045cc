"""Fine-tunes DistilBERT to tell which licence a paragraph is from. Each batch has its own padded length."""

import argparse
import random
from pathlib import Path

import torch
from transformers import AutoModelForSequenceClassification, AutoTokenizer, DataCollatorWithPadding

import millrace

MODEL = "distilbert/distilbert-base-uncased"
LICENCES = ["Apache-2.0", "GFDL-1.3", "GPL-3", "MPL-2.0"]

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--epochs", type=int, default=4)
parser.add_argument("--steps", type=int, help="stop after this many steps")
parser.add_argument("--batch", type=int, default=8)
parser.add_argument("--length", type=int, default=96, help="tokens per paragraph, at most")
args = parser.parse_args()

tokenizer = AutoTokenizer.from_pretrained(MODEL)
samples = [
    {**tokenizer(paragraph, truncation=True, max_length=args.length), "label": label}
    for label, name in enumerate(LICENCES)
    for paragraph in Path("/usr/share/common-licenses", name).read_text(encoding="utf-8").split("\n\n")
    if len(paragraph.split()) >= 12
]
random.Random(0).shuffle(samples)
held_out = len(samples) // 5
train_set, test_set = samples[held_out:], samples[:held_out]
pad = DataCollatorWithPadding(tokenizer)

torch.manual_seed(0)
model = AutoModelForSequenceClassification.from_pretrained(MODEL, num_labels=len(LICENCES))
optimizer = torch.optim.AdamW(model.parameters(), lr=5e-5)
settings = {"clip_norm": 1.0, "max_steps": args.steps}

with millrace.Trainer(model, optimizer, live=True, train=settings) as trainer:
    done = trainer.fit(train_set, test_set, epochs=args.epochs, batch_size=args.batch, collate_fn=pad)
    sentence = "You may copy and distribute the Document in any medium, with its Invariant Sections."
    logits = trainer.predict(tokenizer([sentence], return_tensors="pt")).logits
print(f"test accuracy: {done.accuracy:.1%}")
print(f"{LICENCES[int(logits.argmax())]}: {sentence}")
