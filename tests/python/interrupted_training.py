"""Trains until the file `stop` exists, and then compares the weights with those of plain PyTorch.

Usage: interrupted_training.py lora|full PARALLEL. It resumes from its own checkpoint.
"""

import json
import os
import sys
import time
from pathlib import Path

import torch
from torch import nn

import millrace

SAVE_EVERY, WIDTH = 5, 192


class AdaptedBlock(nn.Module):
    def __init__(self, is_frozen):
        super().__init__()
        self.base = nn.Linear(WIDTH, WIDTH).requires_grad_(not is_frozen)
        self.adapter = nn.Sequential(nn.Linear(WIDTH, 2), nn.Linear(2, WIDTH))

    def forward(self, x):
        return x + torch.tanh(self.base(x) + self.adapter(x))


def new_training(wrap):
    torch.manual_seed(0)
    model = wrap(nn.Sequential(*(AdaptedBlock(sys.argv[1] == "lora") for _ in range(6))).double())
    return model, torch.optim.AdamW(
        [each for each in model.parameters() if each.requires_grad], 1e-4, eps=1e-3
    )


def train_step(model, optimizer, step):
    x = torch.randn(48, WIDTH, dtype=torch.float64, generator=torch.Generator().manual_seed(step))
    model(x).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()


def main():
    train = {"trained_weights": "script" if sys.argv[1] == "lora" else "workers"}
    model, optimizer = new_training(
        lambda model: millrace.parallelize(model, parallel=json.loads(sys.argv[2]), train=train)
    )
    step = 0
    if Path("last.pt").exists():
        step, weights, state = torch.load("last.pt")
        model.load_state_dict(weights)
        optimizer.load_state_dict(state)
    print(f"process {os.getpid()} starts at step {step}", flush=True)
    while not Path("stop").exists():
        train_step(model, optimizer, step)
        step += 1
        print(f"step {step}", flush=True)
        if step % SAVE_EVERY == 0:
            torch.save((step, model.state_dict(), optimizer.state_dict()), "last.pt")
        time.sleep(0.1)
    plain, its_optimizer = new_training(lambda model: model)
    for each in range(step):
        train_step(plain, its_optimizer, each)
    millrace.release(model)
    torch.testing.assert_close(model.state_dict(), plain.state_dict(), atol=1e-9, rtol=1e-9)
    print("the weights are PyTorch's")


main()
