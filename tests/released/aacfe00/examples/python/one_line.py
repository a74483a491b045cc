"""Trains a small vision transformer on Fashion-MNIST, in an ordinary PyTorch loop.

With `millrace run --processes 2 one_line.py`, each process holds and trains a part of the model.
"""

import argparse
import gzip
import statistics
import time
from pathlib import Path

import torch
from torch import nn

import millrace

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--steps", type=int, default=50, help="at most one epoch")
steps = parser.parse_args().steps


def read(name: str, header_bytes: int) -> torch.Tensor:
    content = gzip.decompress(Path(f"/usr/share/datasets/fashion-mnist/train-{name}-ubyte.gz").read_bytes())
    return torch.frombuffer(bytearray(content), dtype=torch.uint8, offset=header_bytes)


images = read("images-idx3", 16).view(-1, 14, 56)  # two rows of pixels are one token
samples = torch.utils.data.TensorDataset(images, read("labels-idx1", 8).long())

torch.manual_seed(0)
blocks = [nn.TransformerEncoderLayer(192, 4, 768, dropout=0, batch_first=True) for _ in range(4)]
model = nn.Sequential(nn.Linear(56, 192), *blocks, nn.Flatten(), nn.Linear(14 * 192, 10))
model = millrace.parallelize(model)  # the one line

optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4, fused=True)
seconds = []
for step, (x, y) in zip(range(1, steps + 1), torch.utils.data.DataLoader(samples, 128), strict=False):
    start = time.perf_counter()
    loss = nn.CrossEntropyLoss()(model(x / 255), y)
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    seconds.append(time.perf_counter() - start)
    if step == 1 or step % 10 == 0:
        print(f"step {step:2}  loss {loss:.3f}")
print(f"median step {1000 * statistics.median(seconds):.0f} ms")
