"""Trainer's checkpoints when several processes write them, or a background thread."""

import json
import zlib
from pathlib import Path

import pytest
import torch
from safetensors.torch import save_file
from torch.nn import functional as F
from trainer_scripts import BATCHES, adam, callback, trainer_of
from training import assert_same_weights, mlp, train_eagerly

import millrace
from millrace._training.state.checkpoint import Checkpoint

BACKGROUND = {"train": {"checkpoint_in_background": True}, "run_dir": "run"}


def test_a_background_save_of_two_processes_resumes_in_one_with_a_callbacks_change():
    def lower_rate(event=None):
        optimizer.param_groups[0]["lr"] = 0.002

    optimizer = adam(expected := mlp())
    for _ in range(2):
        train_eagerly(expected, optimizer, F.cross_entropy, BATCHES)
        lower_rate()

    optimizer = adam(model := mlp())
    options = {"parallel": {"replicas": 2, "microbatches": 1}, "processes": 2} | BACKGROUND
    with trainer_of(model, optimizer, callbacks=[callback(on_epoch=lower_rate)], **options) as trainer:
        trainer.fit(BATCHES, epochs=2)
        assert Path("run/checkpoints/latest").read_text() == "step-00000012\n"
    first = "run/checkpoints/step-00000006"
    assert len(list(Path(first).glob("tensors-*.safetensors"))) == 2

    with trainer_of(model := mlp(), adam(model), resume=first, run_dir="resumed") as trainer:
        trainer.fit(BATCHES, epochs=2)
    assert_same_weights(model, expected)

    # With nothing left to train, Python reads the slices itself.
    with (
        trainer_of(model := mlp(), adam(model), resume="run") as trainer,
        pytest.warns(match="nothing to train"),
    ):
        trainer.fit(BATCHES, epochs=2)
    assert_same_weights(model, expected)


def test_python_reads_slice_tables(tmp_path):
    whole, rows = torch.randn(4, 3), []
    for process, half in enumerate(whole.chunk(2)):
        save_file({f"weight@{2 * process},0": half.clone()}, tmp_path / f"tensors-0000{process}.safetensors")
        rows.append([process, zlib.crc32(half.numpy()), 2 * process, 0, 2, 3])
    table = torch.tensor(rows)
    manifest = dict.fromkeys(["step", "epoch", "step_in_epoch", "seed", "batch", "samples"], 1) | {
        "artifact": "checkpoint",
        "version": 2,
        "model": "linear",
        "optimizer": "sgd",
        "finite": True,
        "identity": {"values": {}, "classes": []},
        "parts": 2,
        "tensors": [
            {
                "name": "weight",
                "layer": "linear",
                "dtype": "float32",
                "shape": [4, 3],
                "crc32": zlib.crc32(table.numpy()),
            }
        ],
    }
    (tmp_path / "manifest.json").write_text(json.dumps(manifest))
    save_file({"weight": table}, tmp_path / "slices.safetensors")
    assert torch.equal(Checkpoint(tmp_path).read(with_optimizer=False)["weight"], whole)

    save_file({"weight": table[[0, 0]]}, tmp_path / "slices.safetensors")
    with pytest.raises(millrace.Error, match="damaged"):
        Checkpoint(tmp_path).read(with_optimizer=False)


def test_on_checkpoint_finds_the_files_and_the_trainer_at_that_step():
    def look(event):
        seen.append((json.loads(Path(event.path, "manifest.json").read_text())["step"], trainer.global_step))

    seen = []
    with trainer_of(mlp(), callbacks=[callback(on_checkpoint=look)], **BACKGROUND) as trainer:
        trainer.fit(BATCHES, epochs=2)
        assert seen == [(6, 6), (12, 12)]
