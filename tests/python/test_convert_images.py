"""Convolutional networks in float32, where images are channels-last and norms are fused."""

import contextlib

import pytest
import torch
from parallelizing import REPLICAS, STAGES, assert_ran_on, assert_same_script, descend
from torch import nn
from torch.nn import functional as F
from training import FULL

from millrace._convert import convert_training
from millrace._convert.check import eager
from millrace._convert.steps import checks


class Block(nn.ModuleList):
    def __init__(self, function, *parts):
        super().__init__(parts)
        self.function = function

    def forward(self, x):
        return self.function(x, *self)


class FrozenNorm(nn.BatchNorm2d):
    def forward(self, x):
        return F.batch_norm(x, self.running_mean, self.running_var, self.weight, self.bias)


def conv(kernel=1, **options):
    return nn.Conv2d(16, 16, kernel, padding=kernel // 2, **options)


def unit(*after, norm=nn.BatchNorm2d, **options):
    return nn.Sequential(conv(**options), norm(16), *after)


def group_norm(channels):
    return nn.GroupNorm(4, channels)


def attend(x):
    heads = x.flatten(2).unflatten(1, (2, 8))
    return F.scaled_dot_product_attention(heads, heads, heads).reshape(x.shape)


NETWORKS = {
    "mobile": lambda: [
        unit(nn.ReLU(), nn.MaxPool2d(3, 1, 1), kernel=3, groups=16),
        Block(
            lambda x, a, b: (a(x) + b(x)).relu(), unit(nn.SiLU(), norm=group_norm, stride=2), unit(stride=2)
        ),
        Block(lambda x, gate: gate(x.mean((2, 3), keepdim=True)).sigmoid() * x, conv()),
    ],
    "activations": lambda: [
        Block(lambda x, a, b: b(a(x)), unit(each, kernel=3, groups=4), conv())
        for each in (nn.ReLU6(), nn.LeakyReLU(0.2), nn.Hardswish(), nn.GELU(), nn.GELU("tanh"))
    ],
    "shared values": lambda: [
        Block(lambda x, a: (y := a(x)).relu() * y, unit()),
        Block(lambda x, a: F.silu(x + a(x)), unit(norm=FrozenNorm)),
        Block(lambda x, a: (a(x) + x.mean((2, 3), keepdim=True)).relu(), unit()),
        Block(lambda x, a: (a(F.avg_pool2d(x, (1, 7))) + x).relu(), unit()),
        Block(lambda x, a, b: b(torch.cat([x, a(a(x))], 1)), unit(nn.ReLU()), nn.Conv2d(32, 16, 3, groups=2)),
    ],
    "upsampling": lambda: [
        nn.Upsample(scale_factor=1.5),
        unit(nn.ReLU(), norm=nn.InstanceNorm2d, stride=3),
        nn.ConvTranspose2d(16, 16, 3, 2, 1, output_padding=1),
        nn.Upsample(scale_factor=2, mode="bilinear"),
        nn.ConvTranspose2d(16, 16, 2, 2, groups=16),
    ],
    "one dimension": lambda: [
        nn.Flatten(2),
        nn.Conv1d(16, 16, 5, dilation=2, groups=16),
        group_norm(16),
        nn.Conv1d(16, 9, 1, 2),
        nn.BatchNorm1d(9, affine=False, track_running_stats=False),
        nn.ReLU(),
        nn.MaxPool1d(2),
        nn.ConvTranspose1d(9, 4, 3, 2),
    ],
    "strides": lambda: [
        Block(lambda x, a: attend(a(x)), conv()),
        Block(lambda x, a: torch.cdist(y := a(x), y.flip(2) + 1, p=3) / 4, conv()),
        Block(lambda x, a: torch.view_as_complex(a(x).unflatten(3, (-1, 2))).abs(), conv()),
        conv(),
    ],
}


def assert_trains_alike(name, parallel, dtype=torch.float32):
    def script(wrap):
        model = nn.Sequential(nn.Conv2d(3, 16, 3), *NETWORKS[name]()).to(dtype)
        for vector in model.parameters():
            if vector.dim() == 1:
                nn.init.uniform_(vector, -1, 1)
        wrap(model)
        for samples in (5, 4):
            images = torch.randn(samples, 3, 8, 9, dtype=dtype, requires_grad=True)
            output = model(images)
            yield output.view(samples, -1)
            yield descend(model, output.sin().mean())
            yield images.grad

    # Float32 rounds differently on the two sides, through some ten layers.
    return assert_same_script(script, parallel, tolerance=5e-5 if dtype == torch.float32 else 1e-9)[0]


@pytest.mark.parametrize("name", NETWORKS if FULL else ["mobile"])
def test_replicas_train_as_pytorch_does(name):
    assert_ran_on(assert_trains_alike(name, REPLICAS), REPLICAS)


@pytest.mark.skipif(not FULL, reason="runs with --full")
@pytest.mark.parametrize(
    ("name", "dtype"),
    [("mobile", torch.float32), ("mobile", torch.float64), ("activations", torch.float64)],
    ids=str,
)
def test_stages_train_as_pytorch_does(name, dtype):
    assert assert_trains_alike(name, STAGES | {"microbatches": 1}, dtype).stages == 2


@pytest.mark.parametrize(
    ("operator", "within_rounding"),
    [(lambda x: F.conv1d(x, torch.ones(1, 1, 1)), 2e-6), (lambda x: F.group_norm(x, 1), 1e-7)],
    ids=["convolution", "norm"],
)
def test_conversion_allows_only_relu_flips_that_rounding_explains(operator, within_rounding):
    def compare_flipped(operand):
        def slopes(strength):
            with eager.Jitter(strength) if strength else contextlib.nullcontext():
                result = operator(torch.tensor([[[-1.0, 1.0, operand]]]))
            return [checks.Compared("", "a gradient", "", (result > 0).float())]

        checks.compare([torch.tensor([[[0.0, 1.0, 0.0]]])], slopes(0), slopes, 1e-4)

    compare_flipped(within_rounding)
    with pytest.raises(checks.Mismatch, match="differs"):
        compare_flipped(1e-4)


@pytest.mark.usefixtures("isolated")
def test_the_check_gives_pytorch_no_channels_last_image(monkeypatch):
    """For a narrow, strided 1x1 convolution of one, oneDNN writes out of bounds."""
    images, replay = [], checks.replay

    def recording(nodes, values, evaluate):
        images.extend(each for each in values.values() if each.dim() == 4)
        replay(nodes, values, evaluate)

    monkeypatch.setattr(checks, "replay", recording)
    model = nn.Sequential(nn.Conv2d(3, 4, 3), nn.Conv2d(4, 8, 1, 2), nn.Flatten())
    convert_training(model, (torch.randn(4, 3, 18, 18), torch.randn(4, 512)), F.mse_loss)
    assert (4, 16, 16) in [each.shape[1:] for each in images]
    assert all(each.is_contiguous() for each in images)
