"""Converted models in mixed precision, against PyTorch's autocast."""

import itertools
import os

import pytest
import torch
from architectures import ARCHITECTURES
from torch.optim import SGD
from training import TWO_STAGES, eager_loss, flat

import millrace

FULL = os.environ.get("MILLRACE_FULL") == "1"
DTYPES = {"bf16": torch.bfloat16, "fp16": torch.float16}
LOSS_SCALE = 64.0


def eager_update(name, batch, dtype):
    case = ARCHITECTURES[name]()
    before = flat(case.model)
    with torch.autocast("cpu", dtype, enabled=dtype is not None):
        loss = eager_loss(case.model, case.loss, batch)
    (loss * LOSS_SCALE).backward()
    SGD(case.model.parameters(), lr=0.1 / LOSS_SCALE).step()
    return loss.item(), flat(case.model) - before


@pytest.mark.parametrize(
    ("name", "precision"),
    list(itertools.product(ARCHITECTURES, DTYPES)) if FULL else [("gpt2", "fp16"), ("unet", "bf16")],
)
def test_is_as_close_to_float32_as_autocast(name, precision):
    case = ARCHITECTURES[name]()
    batch, before = case.batch(4, 7, 0), flat(case.model)
    exact_loss, exact = eager_update(name, batch, None)
    train = {"precision": precision, "loss_scale": LOSS_SCALE}
    optimizer = SGD(case.model.parameters(), lr=0.1)
    with millrace.Trainer(case.model, optimizer, loss=case.loss, parallel=TWO_STAGES, train=train) as trainer:
        loss = trainer.step(batch)
    epsilon = torch.finfo(DTYPES[precision]).eps
    assert loss == pytest.approx(exact_loss, rel=epsilon)
    assert {parameter.dtype for parameter in case.model.parameters()} == {torch.float32}
    error = (flat(case.model) - before - exact).norm()
    assert error > 1e-3 * epsilon * exact.norm()
    if name != "lstm":  # recurrent layers stay float32, and not every CPU has autocast's kernel
        assert error <= 2 * (eager_update(name, batch, DTYPES[precision])[1] - exact).norm()
    else:
        assert error <= 2 * epsilon * exact.norm()
