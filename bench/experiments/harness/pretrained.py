"""Writes the distilgpt2 task of the time-to-accuracy study as files for `millrace train`."""

from pathlib import Path
from typing import Any

import torch
from runner.program import Tables
from safetensors.torch import save_file
from torch import Tensor, nn
from until.tasks import DistilGpt2

import millrace

TEST_SEQUENCES = 32


class Logits(nn.Module):
    def __init__(self, gpt2: Any) -> None:
        super().__init__()
        self.gpt2 = gpt2

    def forward(self, tokens: Tensor) -> Tensor:
        logits: Tensor = self.gpt2(tokens).logits
        return logits


def next_token_loss(logits: Tensor, target: Tensor) -> Tensor:
    return nn.functional.cross_entropy(logits.flatten(0, 1), target.flatten())


def shifted(rows: Tensor) -> tuple[Tensor, Tensor]:
    """Returns the inputs and the targets of these sequences."""
    return rows[:, :-1].contiguous(), rows[:, 1:].contiguous().clone()  # a single row would share its memory


def write_data(task: DistilGpt2, file: Path, test_sequences: int = TEST_SEQUENCES) -> None:
    tensors = {}
    for split, rows in (("train", task.train[0]), ("test", task.test[0][:test_sequences])):
        tensors[f"{split}.input"], tensors[f"{split}.target"] = shifted(rows)
    save_file(tensors, file)


def write_task(task: DistilGpt2, folder: Path) -> tuple[Tables, float]:
    """Returns a configuration that lacks the batch and the layout, and the test loss before training."""
    model = Logits(task.model())
    write_data(task, folder / "data.safetensors")
    millrace.convert(model, shifted(task.train[0][:4]), folder / "model", loss=next_token_loss)
    inputs, target = shifted(task.test[0][:TEST_SEQUENCES])
    with torch.no_grad():
        first_loss = float(next_token_loss(model(inputs), target))
    tables: Tables = {
        "model": {"path": str(folder / "model")},
        "data": {"name": "tensors", "path": str(folder / "data.safetensors")},
        "train": {"optimizer": "adamw", "lr": 1e-4, "eval_every_epochs": 0, "checkpoint_every_epochs": 0},
    }
    return tables, first_loss
