"""Replicas with one microbatch each normalize as PyTorch does on the whole batch."""

import copy
import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from architectures import UNet, segmented_images
from parallelizing import (
    REPLICAS,
    STRICT,
    assert_ran_on,
    assert_same_script,
    descend,
    mlp,
    randn,
)
from torch import nn
from torch.nn import functional as F
from training import assert_same_weights, assert_steps_match, sgd, train_eagerly

import millrace

pytestmark = pytest.mark.filterwarnings("error:.*batch norm uses")
only_full = pytest.mark.skipif(os.environ.get("MILLRACE_FULL") != "1", reason="runs with --full")
SIZES = (8, 7, 3, 5, 8)  # equal, unequal and empty parts


def layouts(default, full):
    cases = [*default, *(pytest.param(each, marks=only_full) for each in full)]
    return pytest.mark.parametrize("parallel", cases, ids=str)


def norms():
    """Every kind of batch norm, and an instance norm that must stay local."""
    torch.manual_seed(0)
    return nn.Sequential(
        nn.Embedding(9, 5),
        nn.SyncBatchNorm(4, momentum=0.3),
        nn.Tanh(),
        nn.Conv1d(4, 3, 1),
        nn.InstanceNorm1d(3, affine=True),
        nn.Tanh(),
        nn.BatchNorm1d(3, affine=False, track_running_stats=False),
        nn.Flatten(),
        nn.Linear(15, 6),
        nn.BatchNorm1d(6),
        nn.Linear(6, 3),
    ).double()


def batch(samples):
    generator = torch.Generator().manual_seed(samples)
    return torch.randint(9, (samples, 4), generator=generator), torch.arange(samples) % 3


def failing_in_last_replica():
    tokens, labels = batch(8)
    tokens[-1, 0] = 9
    return tokens, labels


def script(wrap):
    model = wrap(norms())
    for tokens, labels in map(batch, SIZES):
        yield descend(model, F.cross_entropy(model(tokens), labels))
    with pytest.raises((IndexError, millrace.Error), match="out of range"):
        model(failing_in_last_replica()[0])
    loss = model(tokens).square().mean() + model(tokens[:5]).sin().mean()
    loss.backward(retain_graph=True)
    yield descend(model, loss)


@layouts(
    [{"replicas": 3, "recompute": "layer"}],
    [
        REPLICAS,
        {"workers": 2},
        {"workers": 4, "stages": 2, "recompute": "stage"},
        {"stages": 2, "replicas": 2, "schedule": "zb-h1"},
    ],
)
def test_parallelize(parallel):
    (ran,) = assert_same_script(script, parallel)
    assert ran.replicas > 1 and ran.microbatches == 1


def assert_trainer_matches(**options):
    model, expected, batches = norms(), norms(), list(map(batch, SIZES))
    losses = train_eagerly(expected, sgd(expected), F.cross_entropy, batches)
    with millrace.Trainer(model, sgd(model), loss=F.cross_entropy, **options) as trainer:
        found = [trainer.step(each) for each in batches[:3]]
        with pytest.raises(millrace.Error, match="out of range"):
            trainer.step(failing_in_last_replica())
        found += [trainer.step(each) for each in batches[3:]]
        verification = trainer.verify(batches[1])
        found.append(trainer.evaluate(batches[:1])["loss"])
    losses.append(F.cross_entropy(expected.eval()(batches[0][0]), batches[0][1]).item())
    torch.testing.assert_close(found, losses, rtol=0, atol=1e-9)
    assert verification.equal and "batch norm" not in str(verification.not_covered)
    assert_same_weights(model, expected)


@layouts(
    [
        {"replicas": 3, "recompute": "stage"},
        {"replicas": 2, "shard": "zero-3"},
        {"workers": 3, "stages": 2},  # the paper's formula would give one stage two replicas
    ],
    [
        None,
        {"workers": 3, "plan": "pipedream-released"},
        {"replicas": 2, "bucket_bytes": 64},
        {"replicas": 2, "recompute": "layer"},
        {"stages": 2, "replicas": 2, "schedule": "zb-h1", "shard": "zero-2"},
    ],
)
def test_trainer(parallel):
    assert_trainer_matches(parallel=parallel)


@only_full
def test_local_processes():
    assert assert_same_script(script, None, processes=2)[0].replicas == 2
    assert_trainer_matches(parallel=REPLICAS, processes=2)


@only_full
def test_a_unet_that_upsamples():
    batches = [(x.double(), y) for x, y in (segmented_images(size, 0, size) for size in SIZES)]

    def segment(wrap):
        model = wrap(UNet().double())
        for pixels, labels in batches:
            yield descend(model, F.cross_entropy(model(pixels), labels))

    assert_ran_on(assert_same_script(segment, REPLICAS)[0], REPLICAS)
    assert_steps_match(UNet().double(), F.cross_entropy, batches, parallel=REPLICAS)


def test_a_call_that_is_repeated_in_python():
    def penalize(wrap):
        model, x = wrap(mlp(nn.BatchNorm1d(6))), randn(7, 4).requires_grad_()
        (slope,) = torch.autograd.grad(model(x).square().sum(), x, create_graph=True)
        yield descend(model, slope.square().sum())

    with pytest.warns(UserWarning, match="create_graph"):
        assert_same_script(penalize, REPLICAS, train=None)


def test_a_large_mean_costs_the_variance_no_digits():
    torch.manual_seed(0)
    model, x = nn.Sequential(nn.BatchNorm2d(2, momentum=1.0), nn.Conv2d(2, 2, 1)), torch.randn(7, 2, 6, 6)
    expected = copy.deepcopy(model).double()
    millrace.parallelize(model, parallel=REPLICAS, train=STRICT)
    for offset in (0, 3000):  # float32 holds its square only to the nearest integer
        model(x + offset)
        expected((x + offset).double())
        torch.testing.assert_close(model[0].running_var, expected[0].running_var.float(), rtol=1e-4, atol=0)
    millrace.release(model)


def test_unequal_replicas_do_not_normalize_parts_unasked():
    with pytest.warns(UserWarning, match="equally many replicas"):
        (ran,) = assert_same_script(script, {"replicas": [3, 2]})
    assert (ran.stages, ran.replicas) == (2, 2)
    model, options = norms(), {"loss": F.cross_entropy, "parallel": {"replicas": [2, 1]}}
    with (
        millrace.Trainer(model, sgd(model), **options) as trainer,
        pytest.raises(millrace.Error, match="per_replica"),
    ):
        trainer.step(batch(8))


def test_statistics_per_replica_are_those_of_each_part():
    model, expected, (tokens, labels) = norms(), norms(), batch(8)
    options = {"loss": F.cross_entropy, "parallel": REPLICAS, "train": {"batch_norm": "per_replica"}}
    with millrace.Trainer(model, sgd(model), **options) as trainer:
        outputs = torch.cat([expected(part) for part in tokens.chunk(2)])
        assert trainer.step((tokens, labels)) == pytest.approx(F.cross_entropy(outputs, labels).item(), 1e-9)
        assert trainer.verify(batch(8)).equal


@layouts([{"replicas": 2, "rule": "easgd"}], [{"replicas": [2, 1], "microbatches": 2}])
def test_other_layouts_say_that_they_normalize_parts(parallel):
    model = norms()
    with millrace.Trainer(model, sgd(model), loss=F.cross_entropy, parallel=parallel) as trainer:
        with pytest.warns(match="statistics of each part"):
            trainer.plan(batch(8))
        assert trainer.verify(batch(8)).equal


def image_classifier(dtype):
    torch.manual_seed(0)
    layers = [nn.Conv2d(1, 4, 3, bias=False), nn.BatchNorm2d(4), nn.ReLU(), nn.Flatten(), nn.Linear(144, 10)]
    return nn.Sequential(*layers).to(dtype), (torch.randn(7, 1, 8, 8).to(dtype), torch.arange(7))


@only_full
@pytest.mark.parametrize("memory_format", [torch.contiguous_format, torch.channels_last], ids=str)
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
def test_other_dtypes_and_memory_formats(dtype, memory_format):
    def classify(wrap):
        model, (pixels, labels) = image_classifier(dtype)
        yield descend(model, F.cross_entropy(wrap(model.to(memory_format=memory_format))(pixels), labels))

    assert_same_script(classify, REPLICAS, tolerance=8 * torch.finfo(dtype).eps)


@only_full
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64], ids=str)
def test_a_model_folder_verifies(dtype, tmp_path):
    millrace.convert(*image_classifier(dtype), "folder", loss=F.cross_entropy)
    (tmp_path / "run.toml").write_text(
        '[model]\npath = "folder"\n[data]\nname = "synthetic"\nheight = 8\nwidth = 8\nsamples = 37\n'
        "[train]\nbatch = 16\n[parallel]\nworkers = 3\nreplicas = 3\n"
    )
    command = [Path(sys.executable).with_name("millrace"), "verify", "run.toml", "--json"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120)
    assert json.loads(done.stdout)["equal"], done.stdout
