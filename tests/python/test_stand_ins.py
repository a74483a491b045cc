"""Stand-ins read as zeros outside a check, so the user's code must never be left with one."""

import functools
import math

import numpy as np
import pytest
import simulated_gpus
import torch
from parallelizing import STRICT
from safetensors.torch import save_file
from torch import nn
from torch.nn import functional as F

import millrace
from millrace._convert import convert_training
from millrace._convert.check import check
from millrace._convert.check.outcome import Outcome
from millrace._convert.module import host, stand_ins
from millrace._convert.module.device_view import DeviceView
from millrace._convert.weights.weights import FileWeights

pytestmark = pytest.mark.usefixtures("isolated")
WIDTH = 128  # the least for a stand-in
ONE_RANK = {"workers": 1, "microbatches": 1}


def assert_equal(found, expected):
    torch.testing.assert_close(found, expected, rtol=0, atol=0)


@pytest.mark.parametrize("fails", [False, True])
def test_the_casts_that_a_model_keeps_have_their_values(fails):
    class Keeps(nn.Linear):
        def forward(self, x):
            self.text = f"{x.mean():.3f}"  # a trace fails here
            frozen.to(x.dtype)
            return super().forward(x) @ cached().float() @ torch.eye(WIDTH + fails)

    model, x = Keeps(WIDTH, WIDTH), torch.randn(4, WIDTH)
    model.frozen = frozen = nn.Linear(WIDTH, WIDTH).bfloat16().requires_grad_(False)
    cached, before = functools.cache(lambda: model.weight.detach().half()), frozen.weight.float()
    with pytest.raises(millrace.Error):
        convert_training(model, (x, x), F.mse_loss)
    assert cached.cache_info().currsize == 1
    assert_equal([frozen.weight, cached()], [before, model.weight.half()])


def test_the_views_and_weights_that_outlive_a_file_are_not_zeros():
    stored = nn.Linear(WIDTH, WIDTH)
    save_file(stored.state_dict(), "weights.safetensors")
    first, second = (nn.Linear(WIDTH, WIDTH, device="meta") for _ in range(2))
    with FileWeights(first, "weights.safetensors").attached(first), stand_ins.lending_from(first):
        view = first.weight[3:5]
    assert_equal(view, stored.weight[3:5])
    with FileWeights(second, "weights.safetensors").attached(second):
        weight = second.weight
    assert weight.is_meta


def test_a_cast_keeps_its_values_when_its_weight_is_written():
    weight = torch.randn(WIDTH, WIDTH)
    before = weight.clone()
    with stand_ins.lending([weight]):
        saved = weight.double()
        weight.add_(1).copy_(saved)
    assert_equal(weight, before)


@pytest.mark.parametrize("read", [torch.Tensor.tolist, torch.Tensor.numpy, np.asarray, np.from_dlpack])
def test_a_cast_can_be_read_without_an_operator(read):
    weight = torch.randn(WIDTH, WIDTH).bfloat16()
    with stand_ins.lending([weight]):
        found = np.array(read(weight.float()[1:]))
    assert np.array_equal(found, weight.float()[1:].numpy())


@pytest.mark.parametrize("source", ["autocast", "bfloat16", "file"])
def test_an_ordinary_model_fills_no_stand_in(monkeypatch, source):
    filled, fill = [], stand_ins._fill
    monkeypatch.setattr(stand_ins, "_fill", lambda each: (filled.append(each in sources), fill(each)))
    sources, dtype = stand_ins._sources, torch.bfloat16 if source == "bfloat16" else torch.float32
    model = nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Tanh(), nn.Linear(WIDTH, WIDTH)).to(dtype)
    x, weights = torch.randn(4, WIDTH, dtype=dtype), None
    if source == "file":
        save_file(model.state_dict(), "weights.safetensors")
        weights = FileWeights(model.to("meta"), "weights.safetensors")
    if source == "autocast":
        with torch.autocast("cpu"):
            millrace.parallelize(model, parallel=ONE_RANK, train=STRICT, verbose=False)(x)
    else:
        convert_training(model, (x, x), F.mse_loss, weights=weights)
    assert not any(filled)


def test_a_large_buffer_of_16_bits_is_updated():
    class Averages(nn.Linear):
        def forward(self, x):
            self.average.lerp_(self.weight.detach(), 0.5)
            return super().forward(x)

    model, x = Averages(WIDTH, WIDTH), torch.randn(4, WIDTH).bfloat16()
    model.register_buffer("average", torch.randn(WIDTH, WIDTH))
    layers = convert_training(model.bfloat16(), (x, x), F.mse_loss).manifest["layers"]
    assert [name for layer in layers for name in layer["buffers"]] == ["average"]


def test_a_summary_sees_past_elements_that_are_not_finite():
    gradient = torch.randn(256, 256)
    gradient[:64] = math.nan

    def compare(*terms):
        actual, expected = Outcome([]), Outcome([])
        expected.add_gradient("w", gradient)
        for term in terms:
            actual.add_gradient("w", term)
        check.compare_results(actual, expected, lambda _: expected, 1e-4, "", lambda name: ("", name))

    compare(gradient)
    compare(gradient - 1, torch.ones_like(gradient))
    for wrong in (gradient * 2, gradient.nan_to_num(0)):
        with pytest.raises(check.Mismatch, match="differs"):
            compare(wrong)


class Shifts(nn.Linear):
    def forward(self, x):
        return super().forward(x) + torch.ones(WIDTH)  # on the default device


def convert_on_device():
    model, x = nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Linear(WIDTH, WIDTH)), torch.randn(4, WIDTH)
    expected, x = model[0].requires_grad_(False).weight.t().clone(), x.to(simulated_gpus.NAME)

    def add_entries(module, entries, prefix, metadata):
        entries["view"] = entries["0.weight"].t()
        entries["copy"] = entries["0.weight"].t().contiguous()

    hook = model.to(x.device).register_state_dict_post_hook(add_entries)
    tensors = convert_training(model, (x, x), F.mse_loss).tensors
    found = {"derived": [torch.equal(tensors[name], expected) for name in ("view", "copy")]}
    hook.remove()
    with host.on_host(model, DeviceView()):
        weight = model[0].weight
    found["kept"] = weight.device == x.device and torch.equal(weight.cpu().t(), expected)
    conversion = convert_training(model, (x, x), F.mse_loss)
    found["on_host"] = all(each.is_cpu for each in conversion._trace.tensors.values())

    model = Shifts(WIDTH, WIDTH).to(x.device)
    torch.set_default_device(x.device)
    loss, optimizer = F.mse_loss(model(x), x).item(), torch.optim.SGD(model.parameters(), 0.0, foreach=False)
    options = {"parallel": ONE_RANK, "train": STRICT, "verbose": False}
    with millrace.Trainer(model, optimizer, loss=F.mse_loss, **options) as trainer:
        first = trainer.step((x, x))
    found["losses"] = [loss, first, F.mse_loss(millrace.parallelize(model, **options)(x), x).item()]
    return found


@pytest.fixture(scope="module")
def on_device(tmp_path_factory):
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("MILLRACE_CACHE", str(tmp_path_factory.mktemp("cache")))
        return simulated_gpus.run(convert_on_device)


def test_derived_entries_of_a_state_dict_have_their_values(on_device):
    assert on_device["derived"] == [True, True]


def test_a_kept_stand_in_becomes_the_weight_on_the_device(on_device):
    assert on_device["kept"] and on_device["on_host"]


def test_a_model_converts_on_the_default_device(on_device):
    expected, *found = on_device["losses"]
    assert found == pytest.approx([expected] * 2, rel=1e-5)
