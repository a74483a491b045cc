"""Fine-tunes DistilBERT to tell which licence a paragraph is from. Each batch has its own padded length."""

import argparse
import itertools
import random
from pathlib import Path
from typing import Any

import torch
from torch.utils.data import DataLoader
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
train_set: Any = samples[held_out:]
pad = DataCollatorWithPadding(tokenizer)
loader = DataLoader(train_set, args.batch, shuffle=True, collate_fn=pad)

torch.manual_seed(0)
model = AutoModelForSequenceClassification.from_pretrained(MODEL, num_labels=len(LICENCES))
model = millrace.parallelize(model.train())
optimizer = torch.optim.AdamW(model.parameters(), lr=5e-5)
for batch in itertools.islice(itertools.chain(*[loader] * args.epochs), args.steps):
    model(**batch).loss.backward()
    torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
    optimizer.step()
    optimizer.zero_grad()

model.eval()
sentence = "You may copy and distribute the Document in any medium, with its Invariant Sections."
with torch.no_grad():
    test_set = pad(samples[:held_out])
    labels = test_set.pop("labels")
    print(f"test accuracy: {(model(**test_set).logits.argmax(1) == labels).float().mean():.1%}")
    logits = model(**tokenizer([sentence], return_tensors="pt")).logits
print(f"{LICENCES[int(logits.argmax())]}: {sentence}")
