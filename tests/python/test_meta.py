"""Models on the meta device, with their weights in safetensors files."""

import json
import os
import subprocess
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file, save_file
from torch import nn
from torch.nn import functional as F
from training import (
    TOKEN_BATCHES,
    TWO_STAGES,
    TiedModel,
    mlp,
    on_meta,
    points,
    sgd,
    token_loss,
    train_eagerly,
)

import millrace
from millrace import _native
from millrace._convert import convert_training
from millrace._convert.steps import checks
from millrace._convert.weights.weights import FileWeights

pytestmark = pytest.mark.usefixtures("isolated")


def save_shards(state, folder="weights"):
    Path(folder).mkdir()
    files = {name: f"{index % 2}.safetensors" for index, name in enumerate(state)}
    for file in set(files.values()):
        save_file({name: state[name] for name in files if files[name] == file}, f"{folder}/{file}")
    Path(folder, "model.safetensors.index.json").write_text(json.dumps({"weight_map": files}))
    return folder


def resident_bytes_of(folder):
    total, counts = 0, False
    for line in Path("/proc/self/smaps").read_text().splitlines():
        if ":" not in line.split()[0]:
            counts = str(Path(folder).resolve()) in line
        elif counts and line.startswith("Rss:"):
            total += 1024 * int(line.split()[1])
    return total


def test_processes_train_from_shards_with_a_tied_weight_stored_once():
    expected = TiedModel()
    folder = save_shards({name: t for name, t in expected.state_dict().items() if name != "embedding.weight"})
    losses = train_eagerly(expected, sgd(expected), token_loss, TOKEN_BATCHES)
    model = on_meta(TiedModel)
    optimizer = sgd(model)
    options = {"loss": token_loss, "weights": folder, "parallel": TWO_STAGES}
    with millrace.Trainer(model, optimizer, processes=2, run_dir="run", **options) as trainer:
        torch.testing.assert_close(trainer.state_dict(), TiedModel().state_dict(), rtol=0, atol=0)
        assert [trainer.step(batch) for batch in TOKEN_BATCHES] == pytest.approx(losses, abs=1e-10)
        assert trainer.verify(TOKEN_BATCHES[0]).equal
        tokens = TOKEN_BATCHES[0][0]
        torch.testing.assert_close(trainer.predict(tokens), expected(tokens).detach())
        assert resident_bytes_of(folder) == 0
        trainer.export_weights("exported", max_shard_bytes=600)
    assert len(list(Path("exported").glob("*.safetensors"))) > 1
    torch.testing.assert_close(_native.map_weights("exported"), dict(expected.state_dict()))
    assert all(parameter.is_meta for parameter in model.parameters()) and not optimizer.state
    with pytest.raises(millrace.Error, match="closed"):
        trainer.state_dict()
    with millrace.Trainer(model, optimizer, resume="run", **options) as trainer:
        trainer.plan(TOKEN_BATCHES[0])
        torch.testing.assert_close(trainer.state_dict(), expected.state_dict())


def test_real_buffers_are_read_unless_their_module_is_new():
    source = nn.Sequential(nn.BatchNorm1d(2), nn.BatchNorm1d(2))
    source(torch.randn(4, 2))
    save_file(source.state_dict(), "weights.safetensors")
    model = nn.Sequential(nn.BatchNorm1d(2), nn.BatchNorm1d(2))
    model[0].weight = nn.Parameter(torch.empty(2, device="meta"))
    state = millrace.Trainer(model, sgd(model), weights="weights.safetensors").state_dict()
    assert torch.equal(state["0.running_mean"], source[0].running_mean) and not state["1.running_mean"].any()


class Masked(nn.Linear):
    def __init__(self, fill=None):
        super().__init__(4, 3, dtype=torch.float64)
        self.register_buffer("mask", torch.ones(3), persistent=False)
        self.offset = torch.ones(3)
        self.fill = fill

    def reset_parameters(self):
        super().reset_parameters()
        if getattr(self, "fill", None):
            self.fill(self.mask)

    def forward(self, x):
        return super().forward(x) * self.mask + self.offset


@pytest.mark.parametrize(
    ("fill", "message"),
    [
        (None, "the buffer 'mask' is on the meta device"),
        (nn.init.normal_, "the buffer 'mask' is on the meta device"),
        (lambda mask: mask[0].fill_(2), "the buffer 'mask' is on the meta device"),
        (nn.init.ones_, r"self.offset.*on the meta device that is no parameter or buffer"),
    ],
)
def test_tensors_that_nothing_supplies_are_rejected(fill, message):
    save_file(Masked().state_dict(), "weights.safetensors")
    with pytest.raises(millrace.Error, match=message):
        millrace.convert(
            on_meta(Masked, fill), points(4), "out", F.cross_entropy, weights="weights.safetensors"
        )


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"head.bias": None, "other": torch.ones(1)}, "no values for 'head.bias' .they have 'other'"),
        ({"head.bias": torch.ones(12)}, r"'head.bias' has the shape \[11\], but 'head.bias' has \[12\]"),
        ({"head.bias": torch.ones(11, dtype=torch.int8)}, "is int8 in the files"),
        ({"head.weight": torch.ones(11, 6)}, "ties 'embedding.weight', 'head.weight', which differ"),
    ],
)
def test_files_that_do_not_fit_are_rejected(change, message):
    state = TiedModel().state_dict() | change
    save_file({name: t.clone() for name, t in state.items() if t is not None}, "weights.safetensors")
    model = on_meta(TiedModel)
    with pytest.raises(millrace.Error, match=message) as caught:
        millrace.Trainer(model, sgd(model), weights="weights.safetensors")
    assert caught.value.code == "bad-file"


def test_damaged_files_and_wrong_arguments_are_rejected():
    folder, model = Path(save_shards(mlp().state_dict())), on_meta(mlp)
    index, shard = folder / "model.safetensors.index.json", folder / "1.safetensors"

    def assert_rejected(message, model=model, weights=folder, **options):
        with pytest.raises(millrace.Error, match=message):
            millrace.Trainer(model, sgd(model), weights=weights, **options)

    assert_rejected("is for a model on the meta device", mlp())
    assert_rejected("must be the path", weights={})
    assert_rejected("leave out train", train={"init_weights": "weights"})
    assert_rejected("holds no safetensors file", weights=".")
    os.truncate(shard, shard.stat().st_size - 1)
    assert_rejected("1.safetensors: expected .* bytes of tensors")
    shard.unlink()
    assert_rejected("1.safetensors: cannot open")
    index.write_text(json.dumps({"weight_map": {"0.bias": "0.safetensors"}}))
    assert_rejected("has no tensor `0.bias`")
    index.write_text(json.dumps({"weight_map": {"0.bias": "../0.safetensors"}}))
    assert_rejected("a file in this folder")
    index.write_text("{}")
    assert_rejected("weight_map: expected a table")


@pytest.mark.parametrize("dtype", [torch.float64, torch.bfloat16])
def test_frozen_weights_behind_a_header_of_odd_length_and_the_warning_about_lost_steps(dtype):
    save_file(mlp().to(dtype).state_dict(), "aligned.safetensors")
    expected = mlp().to(dtype).double()
    content = Path("aligned.safetensors").read_bytes()
    length = int.from_bytes(content[:8], "little")
    header = (length + 1).to_bytes(8, "little") + content[8 : 8 + length] + b" "
    Path("odd.safetensors").write_bytes(header + content[8 + length :])
    model = on_meta(mlp)
    for each in (model, expected):
        each[2].requires_grad_(False)
    losses = train_eagerly(expected, sgd(expected), F.cross_entropy, [points(4)] * 2)
    options = {"loss": F.cross_entropy, "weights": "odd.safetensors", "parallel": {"workers": 1}}
    with (
        pytest.warns(UserWarning, match="steps are lost"),
        millrace.Trainer(model, sgd(model), **options) as trainer,
    ):
        assert [trainer.step(points(4)) for _ in losses] == pytest.approx(losses, abs=1e-10)


def wide():
    return nn.Sequential(
        nn.Linear(4, 150), nn.Tanh(), nn.Linear(150, 150), nn.Tanh(), nn.Linear(150, 3)
    ).double()


def test_the_check_finds_one_wrong_element_of_a_summarized_gradient(monkeypatch):
    class WrongGradient(_native.Model):
        def backward(self, *args):
            flowing, gradients = super().backward(*args)
            if "2.weight" in gradients:
                gradients["2.weight"][70, 3] *= 1.001
            return flowing, gradients

    save_file(wide().state_dict(), "weights.safetensors")
    model = on_meta(wide)
    monkeypatch.setattr(_native, "Model", WrongGradient)
    monkeypatch.setattr(checks.Checker, "_check_layers", lambda *args: None)
    with pytest.raises(millrace.Error, match=r"the gradient of '2\.weight' differs"):
        convert_training(model, points(4), F.cross_entropy, weights=FileWeights(model, "weights.safetensors"))


def test_a_model_folder_and_sharded_init_weights_on_the_command_line():
    def make():
        return nn.Sequential(nn.Flatten(), *mlp())

    model, initial, start = on_meta(make), make().half(), make()
    model[3].requires_grad_(False)
    batch = (points(4)[0].view(4, 1, 2, 2), points(4)[1])
    millrace.convert(model, batch, "folder", F.cross_entropy, weights=save_shards(initial.state_dict()))
    stored = load_file("folder/weights.safetensors")
    torch.testing.assert_close(stored, dict(initial.double().state_dict()), rtol=0, atol=0)
    save_shards({name: -tensor for name, tensor in start.bfloat16().state_dict().items()}, "start")
    Path("run.toml").write_text(
        '[model]\npath = "folder"\n[data]\nname = "synthetic"\nheight = 2\nwidth = 2\nclasses = 3\n'
        '[train]\ninit_weights = "start"\nlr = 1e-30\nmax_steps = 1\n[parallel]\nworkers = 2\nstages = 2\n'
    )
    for arguments in (
        ["train", "run.toml", "--run-dir", "run"],
        ["export", "run", "--out", "out.safetensors"],
    ):
        subprocess.run([os.environ["MILLRACE"], *arguments], check=True, timeout=120)
    exported = {name: -tensor.double() for name, tensor in load_file("out.safetensors").items()}
    torch.testing.assert_close(exported, dict(start.double().state_dict()))
