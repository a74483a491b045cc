"""Trainer in several processes: started by itself, and by torchrun."""

import os
import subprocess
from pathlib import Path

import pytest
import torch
from torch.nn import functional as F
from torch.utils.data import DataLoader, TensorDataset
from torchrun import torchrun
from training import (
    DATA_PARALLEL,
    TOKEN_BATCHES,
    TWO_STAGES,
    TiedModel,
    assert_same_weights,
    mlp,
    points,
    sgd,
    token_loss,
    train_eagerly,
)

import millrace


def children():
    return set(Path(f"/proc/self/task/{os.getpid()}/children").read_text().split())


def test_every_call_works_with_local_processes():
    model, expected, before = TiedModel(), TiedModel(), children()
    losses = train_eagerly(expected, sgd(expected), token_loss, TOKEN_BATCHES * 3, clip_norm=0.5)
    options = {"loss": token_loss, "parallel": TWO_STAGES, "train": {"clip_norm": 0.5}, "processes": 2}
    with millrace.Trainer(model, sgd(model), **options) as trainer:
        assert [trainer.step(batch) for batch in TOKEN_BATCHES] == pytest.approx(losses[:4], abs=1e-10)
        assert trainer.verify(TOKEN_BATCHES[0]).equal
        trainer.fit(TOKEN_BATCHES, TOKEN_BATCHES, epochs=2)
        tokens, labels = TOKEN_BATCHES[0]
        torch.testing.assert_close(trainer.predict(tokens), expected(tokens).detach())
        loss = token_loss(expected(tokens), labels).item()
        assert trainer.evaluate(TOKEN_BATCHES[:1])["loss"] == pytest.approx(loss, abs=1e-10)
    assert_same_weights(model, expected)
    assert children() <= before


def test_codec_is_verified_and_an_exception_ends_every_process():
    def failing():
        yield from [batch] * 3
        raise ValueError("bad record")

    model, before = mlp().float(), children()
    batch = (points(8)[0].float(), points(8)[1])
    options = {"loss": F.cross_entropy, "parallel": DATA_PARALLEL | {"codec": "fp16"}, "processes": 2}
    with (
        pytest.raises(ValueError, match="bad record"),
        millrace.Trainer(model, sgd(model), **options) as trainer,
    ):
        result = trainer.verify(batch)
        assert result.equal and "codec fp16" in str(result)
        trainer.fit(failing())
    assert children() <= before


SCRIPT = """
import os, sys, torch, millrace
from torch.nn import functional as F
from torch.utils.data import DataLoader, TensorDataset
from training import TWO_STAGES, mlp, points, sgd

rank = int(os.environ["RANK"])
model = mlp()
torch.manual_seed(rank)
if rank == 1:
    torch.nn.init.zeros_(model[4].weight)
generator = torch.Generator().manual_seed(rank)
loader = DataLoader(TensorDataset(*points(20)), 6, shuffle=True, generator=generator)
with millrace.Trainer(model, sgd(model), loss=F.cross_entropy, parallel=TWO_STAGES) as trainer:
    trainer.step(points(5))
    trainer.fit(loader, epochs=2)
torch.save(model.state_dict(), f"{rank}.pt")
try:
    with millrace.Trainer(model, sgd(model), loss=F.cross_entropy) as trainer:
        trainer.step(points(4, seed=rank))
except millrace.Error as error:
    print(error)
"""


def test_torchrun_takes_weights_and_data_from_process_0(tmp_path):
    (tmp_path / "script.py").write_text(SCRIPT)
    done = subprocess.run(
        [
            *torchrun(),
            "--standalone",
            "--local-addr=127.0.0.1",
            "--nproc-per-node=2",
            "script.py",
        ],
        env=os.environ | {"PYTHONPATH": str(Path(__file__).parent)},
        capture_output=True,
        text=True,
        timeout=240,
    )
    assert done.returncode == 0, done.stderr
    assert "different batches" in done.stdout
    expected = mlp()
    loader = DataLoader(
        TensorDataset(*points(20)), 6, shuffle=True, generator=torch.Generator().manual_seed(0)
    )
    train_eagerly(expected, sgd(expected), F.cross_entropy, [points(5), *loader, *loader])
    for rank in range(2):
        model = mlp()
        model.load_state_dict(torch.load(f"{rank}.pt"))
        assert_same_weights(model, expected)
