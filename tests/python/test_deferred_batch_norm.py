"""With batch_norm = "deferred", a converted model's running statistics are those of whole batches."""

import copy

import pytest
import torch
from torch import nn
from torch.nn import functional as F

import millrace

DEFERRED = {"batch_norm": "deferred"}


def network(dtype):
    torch.manual_seed(0)
    return nn.Sequential(
        nn.Conv2d(2, 4, 3),
        nn.BatchNorm2d(4, momentum=0.3),
        nn.Tanh(),
        nn.Flatten(),
        nn.Linear(16, 5),
        nn.BatchNorm1d(5, affine=False),
        nn.Linear(5, 3),
    ).to(dtype)


def batch(samples, dtype):
    generator = torch.Generator().manual_seed(samples)
    return torch.randn(samples, 2, 4, 4, generator=generator, dtype=dtype) + 1, torch.arange(samples) % 3


def sgd(model):
    return torch.optim.SGD(model.parameters(), lr=0.1)


def reference_step(model, images, labels, parts):
    """Each part is normalized by itself. PyTorch updates the statistics from the joined parts."""
    values = images
    for layer in model:
        if isinstance(layer, nn.BatchNorm1d | nn.BatchNorm2d):
            layer(values.detach())
            chunks = values.chunk(parts)
            values = torch.cat([F.batch_norm(x, None, None, layer.weight, layer.bias, True) for x in chunks])
        else:
            values = layer(values)
    model.zero_grad()
    F.cross_entropy(values, labels).backward()
    sgd(model).step()


@pytest.mark.parametrize(
    ("parallel", "parts", "dtype"),
    [
        ({"stages": 2, "schedule": "gpipe", "microbatches": 3, "recompute": "stage"}, 3, torch.float64),
        ({"workers": 1, "microbatches": 2}, 2, torch.float32),  # with fused kernels
        ({"replicas": 2}, 1, torch.float64),  # they share their statistics
    ],
    ids=str,
)
@pytest.mark.filterwarnings("ignore:.*batch norm uses")
def test_buffers_change_once_per_step_and_not_in_a_failed_one(parallel, parts, dtype):
    model = network(dtype)
    expected = copy.deepcopy(model)
    with millrace.Trainer(
        model, sgd(model), loss=F.cross_entropy, parallel=parallel, train=DEFERRED
    ) as trainer:
        for samples in (12, 18, 24):
            images, labels = batch(samples, dtype)
            trainer.step((images, labels))
            reference_step(expected, images, labels, parts)
            if samples == 18:
                with pytest.raises(millrace.Error):
                    trainer.step((images, labels + 3))
    tolerance = 1e-9 if dtype == torch.float64 else 1e-5  # sums in another order
    torch.testing.assert_close(model.state_dict(), expected.state_dict(), rtol=0, atol=tolerance)
    assert model[1].num_batches_tracked == 3
