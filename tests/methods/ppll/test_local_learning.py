"""Local learning on a converted model, against eager PyTorch."""

import copy

import pytest
import torch
from safetensors.torch import load_file
from torch.nn.functional import cross_entropy
from training import assert_same_weights, mlp, points, sgd

import millrace

BATCHES = [points(10, seed) for seed in range(6)]


def local_trainer(model, **local):
    options = {"parallel": {"workers": 2, "schedule": "ppll"}, "train": {"local": local}}
    return millrace.Trainer(model, sgd(model), loss=cross_entropy, run_dir="run", **options)


def train_serially(model, initial):
    head = torch.nn.Linear(8, 3).double()
    head.load_state_dict({name: initial[f"local_head1.{name}"] for name in ("weight", "bias")})
    blocks = [(model[:2], head), (model[2:], torch.nn.Identity())]
    optimizers = [sgd(torch.nn.Sequential(*block)) for block in blocks]
    for inputs, labels in BATCHES:
        features = inputs
        for (layers, classifier), optimizer in zip(blocks, optimizers, strict=True):
            features = layers(features.detach())
            optimizer.zero_grad()
            cross_entropy(classifier(features), labels).backward()
            optimizer.step()


def test_the_pipeline_matches_serial_local_learning():
    model = mlp()
    expected = copy.deepcopy(model)
    inputs, labels = BATCHES[0]
    with local_trainer(model, after=["1"], classes=3) as trainer:
        assert trainer.plan(BATCHES[0]).stages[0]["layers"] == ["0", "1", "local_head1"]
        (initial,) = trainer.save_checkpoint().glob("checkpoints/step-*/tensors.safetensors")
        train_serially(expected, load_file(initial))
        trainer.fit(BATCHES)
        scores = expected(inputs).detach()
        torch.testing.assert_close(trainer.predict(inputs), scores, rtol=0, atol=1e-8)
        assert trainer.evaluate(BATCHES[:1])["loss"] == pytest.approx(cross_entropy(scores, labels).item())
        with pytest.raises(millrace.Error, match="backpropagation"):
            trainer.verify(BATCHES[0])
    assert_same_weights(model, expected)


def test_the_number_of_classes_is_required():
    with pytest.raises(millrace.Error, match="number of classes"), local_trainer(mlp()) as trainer:
        trainer.plan(BATCHES[0])
