"""A resumed run has the frozen values that its weights were trained with, and no side effect is left out."""

import shutil

import pytest
import torch
from safetensors.torch import save_file
from torch import nn
from torch.nn import functional as F
from trainer_scripts import BATCHES, trainer_of
from training import assert_same_weights, mlp, sgd, train_eagerly

import millrace


class Projection(nn.Module):
    def __init__(self, kind, seed, converts):
        super().__init__()
        basis = torch.randn(8, 8, generator=torch.Generator().manual_seed(seed)).double()
        if kind.endswith("buffer"):
            self.register_buffer("basis", basis, persistent=kind == "buffer")
        else:
            self.basis = nn.Parameter(basis, False) if kind == "parameter" else basis
        self.converts = converts

    def forward(self, x):
        return (x @ self.basis).sin() * (self.converts or x.sum().item() > -1e9)


def model_with(kind, seed, converts=True):
    return mlp().insert(2, Projection(kind, seed, converts))


def train(model, batches):
    with trainer_of(model, run_dir="run", resume="auto") as trainer:
        for batch in batches:
            trainer.step(batch)
    return model


@pytest.mark.filterwarnings("ignore:.*trains in Python")
@pytest.mark.parametrize("converts", [True, False])
@pytest.mark.parametrize("kind", ["buffer", "parameter"])
def test_the_state_dict_is_restored(kind, converts):
    expected = model_with(kind, 0)
    train_eagerly(expected, sgd(expected), F.cross_entropy, BATCHES)
    for seed in range(3):
        model = train(model_with(kind, seed, converts), BATCHES[2 * seed : 2 * seed + 2])
    assert_same_weights(model, expected)
    assert torch.equal(model[2].basis, expected[2].basis)


def test_without_the_model_folder_only_the_same_values_resume():
    train(model_with("parameter", 0), BATCHES[:1])
    shutil.rmtree("run/model")
    with pytest.raises(millrace.Error, match=r"model\.2\.basis differs"):
        train(model_with("parameter", 1), BATCHES[1:2])
    train(model_with("parameter", 0), BATCHES[1:2])


@pytest.mark.parametrize("kind", ["non-persistent buffer", "attribute"])
def test_other_tensors_may_differ_only_by_rounding(kind):
    train(model_with(kind, 0), BATCHES[:1])
    with pytest.raises(millrace.Error, match=r"model\.2\.basis differs"):
        train(model_with(kind, 1), BATCHES[1:2])
    model = model_with(kind, 0)
    model[2].basis.mul_(1 + 1e-15)
    train(model, BATCHES[1:2])


def test_other_weight_files_are_refused():
    def run(seed):
        save_file(model_with("parameter", seed).state_dict(), file := f"{seed}.safetensors")
        model = model_with("parameter", 0).to("meta")
        with trainer_of(model, weights=file, run_dir="run", resume="auto") as trainer:
            trainer.step(BATCHES[0])

    run(0)
    run(0)
    with pytest.raises(millrace.Error, match=r"model\.2\.basis differs"):
        run(1)


def test_a_model_folder_with_other_frozen_weights_is_refused():
    def run(seed, epochs, **options):
        model = nn.Sequential(nn.Flatten(), Projection("parameter", seed, True).float(), nn.Linear(8, 2))
        millrace.convert(
            model, (torch.randn(4, 1, 2, 4), torch.arange(4) % 2), "folder", loss=F.cross_entropy
        )
        data = {"name": "synthetic", "samples": 8, "test_samples": 4, "classes": 2, "height": 2, "width": 4}
        config = {"model": {"path": "folder"}, "data": data, "train": {"batch": 4, "epochs": epochs}}
        return millrace.train(config | {"parallel": {"workers": 1}}, **options)["run_dir"]

    folder = run(0, 2, resume=run(0, 1))
    with pytest.raises(millrace.Error, match=r"made with graph\.frozen_weights"):
        run(1, 3, resume=folder)


def test_a_side_effect_that_cannot_run_in_python_is_refused():
    model, seen = mlp(), []
    model[1].register_forward_hook(lambda *_: seen.append(1))
    with pytest.raises(millrace.Error, match="seen"):
        millrace.convert(model, BATCHES[0], "folder", loss=F.cross_entropy)
    with pytest.raises(millrace.Error, match="seen"):
        trainer_of(model, train={"fallback": "error"}).step(BATCHES[0])
