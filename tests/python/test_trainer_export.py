"""An export leaves the run's inputs and other programs' files alone, and a refusal leaves the run alive."""

import os
import subprocess
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file, save_file
from torch import nn
from torch.nn import functional as F
from trainer_scripts import BATCHES, trainer_of
from training import FULL, assert_same_weights, combinations, mlp, on_meta, sgd, train_eagerly

import millrace
from millrace import _native


def contents(folder):
    return {path.name: path.read_bytes() for path in Path(folder).iterdir()}


def export_initial(folder):
    with trainer_of(mlp()) as trainer:
        trainer.plan(BATCHES[0])
        trainer.export_weights(folder, max_shard_bytes=500)


def assert_refused(trainer, *folders):
    for folder in folders:
        before = contents(folder)
        with pytest.raises(millrace.Error, match="choose another") as raised:
            trainer.export_weights(folder, max_shard_bytes=300)
        assert raised.value.code == "invalid-argument"
        assert contents(folder) == before


@pytest.mark.parametrize(
    ("argument", "path"),
    combinations(FULL, ["weights", "init_weights"], ["base", "base/model.safetensors.index.json"]),
)
def test_an_earlier_export_that_the_run_reads_is_kept(argument, path):
    export_initial("base")
    Path("link").symlink_to("base")
    Path("links").mkdir()
    for file in Path("base").iterdir():
        Path("links", file.name).symlink_to(file.absolute())
    model, options = (
        (on_meta(mlp), {argument: path}) if argument == "weights" else (mlp(), {"train": {argument: path}})
    )
    with trainer_of(model, run_dir="run", **options) as trainer:
        trainer.step(BATCHES[0])
        assert_refused(trainer, "base", "link", "links", "base/../base")
        trainer.step(BATCHES[1])
        for _ in range(2):
            trainer.export_weights("base/tuned")
    expected = mlp()
    train_eagerly(expected, sgd(expected), F.cross_entropy, BATCHES[:2])
    torch.testing.assert_close(_native.map_weights("base/tuned"), dict(expected.state_dict()))
    for output in ("base/", "base/model.safetensors", next(Path("base").glob("*.safetensors"))):
        command = [os.environ["MILLRACE"], "export", "run", "--out", output]
        done = subprocess.run(command, capture_output=True, text=True, timeout=60)
        assert done.returncode == 2 and "choose another" in done.stderr
        if path != "base":
            break
    Path("run/sources.json").write_text("")
    done = subprocess.run(command, capture_output=True, text=True, timeout=60)
    assert done.returncode == 2 and "sources.json" in done.stderr
    torch.testing.assert_close(_native.map_weights("base"), dict(mlp().state_dict()))


@pytest.mark.parametrize("in_python", [False, True])
def test_weights_that_no_export_wrote_are_kept(in_python):
    shard = "model-00001-of-00099.safetensors"
    for file in ("whole/model.safetensors", f"indexed/{shard}", f"loose/{shard}"):
        Path(file).parent.mkdir()
        save_file(mlp().state_dict(), file, {"format": "pt"})
    Path("indexed/model.safetensors.index.json").write_text(f'{{"weight_map": {{"0.bias": "{shard}"}}}}')
    model = mlp()
    if in_python:
        model[0].weight.register_hook(lambda gradient: gradient)
    with trainer_of(model) as trainer:
        trainer.step(BATCHES[0])
        assert_refused(trainer, "whole", "indexed")
        trainer.export_weights("loose", max_shard_bytes=300)
        trainer.export_weights("loose")
    assert set(contents("loose")) == {
        shard,
        "model-00001-of-00001.safetensors",
        "model.safetensors.index.json",
    }
    torch.testing.assert_close(_native.map_weights("loose"), dict(model.state_dict()))


class WithTable(nn.Module):
    def __init__(self, table):
        super().__init__()
        self.layers = mlp()
        self.register_buffer("table", table)

    def forward(self, x):
        return self.layers(x * (self.table.abs() if self.table.is_complex() else self.table).double())


@pytest.mark.parametrize("dtype", [torch.complex64, torch.uint16, torch.uint32, torch.uint64])
def test_exports_hold_the_dtypes_of_safetensors(dtype):
    model = WithTable((torch.arange(4) * (1 + 2j if dtype.is_complex else 1)).to(dtype))
    with trainer_of(model) as trainer:
        trainer.step(BATCHES[0])
        trainer.export_weights("out")
    for found in (load_file("out/model-00001-of-00001.safetensors"), _native.map_weights("out")):
        assert found["table"].dtype == dtype and found["table"].tolist() == model.table.tolist()


def test_a_dtype_that_safetensors_lacks_is_refused_and_training_goes_on():
    model, expected = (WithTable(torch.arange(4.0).double() * 1j) for _ in range(2))
    with trainer_of(model) as trainer:
        trainer.step(BATCHES[0])
        with pytest.raises(millrace.Error, match="complex128"):
            trainer.export_weights("out")
        trainer.step(BATCHES[1])
    train_eagerly(expected, sgd(expected), F.cross_entropy, BATCHES[:2])
    assert_same_weights(model.layers, expected.layers)
