"""Parallelized models under torch.autocast and GradScaler."""

import copy
import functools

import pytest
import simulated_gpus
import torch
from architectures import ARCHITECTURES, Case, seeded
from autocasting import (
    PIPELINE,
    assert_as_exact,
    assert_trains_as_pytorch,
    assert_trl_trains_on_two_stages,
    gradient,
    onednn_runs,
    sft_trainer,
)
from parallelizing import STRICT, Net
from torch import nn
from torch.nn import functional as F

import millrace

pytestmark = pytest.mark.usefixtures("isolated")


def rows(samples, length, seed):
    generator = torch.Generator().manual_seed(seed)
    return torch.randn(samples, 4, generator=generator), torch.randn(samples, 3, generator=generator)


def case_of(function, **attributes):
    return seeded(lambda: Case(Net(function, **attributes).float(), F.mse_loss, rows))


def parallelized(model, parallel=PIPELINE):
    return millrace.parallelize(copy.deepcopy(model), parallel=parallel, train=STRICT, verbose=False)


@pytest.mark.parametrize(
    ("name", "dtype"), [("gpt2", torch.float16), ("unet", torch.bfloat16), ("lstm", torch.bfloat16)]
)
def test_a_whole_model(name, dtype, monkeypatch):
    monkeypatch.setattr(torch.backends.mkldnn, "enabled", onednn_runs(name))
    explanation = assert_trains_as_pytorch(ARCHITECTURES[name](), dtype)
    assert (explanation.stages, explanation.native_share) == (2, 1)


def test_without_16_bit_instructions(monkeypatch):
    monkeypatch.setattr(torch.backends.mkldnn, "enabled", False)
    assert assert_trains_as_pytorch(ARCHITECTURES["vit"]()).native_share == 1


def branching(model, x):
    x = model.a(x if x.sum() > 0 else -x)
    for block in model.blocks:
        x = block(x)
    with torch.autocast("cpu", enabled=False):
        exact = model.b(x.to(model.b.weight.dtype))
    return exact + model.c(x)


@pytest.mark.filterwarnings("ignore:millrace.*runs in Python")
def test_blocks():
    blocks = nn.ModuleList(nn.Sequential(nn.Linear(6, 6), nn.GELU(), nn.LayerNorm(6)) for _ in range(3))
    explanation = assert_trains_as_pytorch(case_of(branching, blocks=blocks), train={})
    assert (explanation.stages, explanation.native_share) == (2, 1)


class Product(torch.autograd.Function):
    """Its backward pass runs outside autocast, so it needs operands of one dtype."""

    @staticmethod
    def forward(ctx, x, weight):
        ctx.save_for_backward(x, weight)
        return x @ weight.t()

    @staticmethod
    def backward(ctx, gradient):
        x, weight = ctx.saved_tensors
        gradient = gradient.to(weight.dtype)
        return gradient @ weight, gradient.t() @ x.to(weight.dtype)


def exact_product(device):
    class Exact(torch.autograd.Function):
        forward = torch.amp.custom_fwd(Product.forward, device_type=device, cast_inputs=torch.float32)
        backward = torch.amp.custom_bwd(Product.backward, device_type=device)

    return Exact


def regions(model, x):
    """Each result's dtype shows which casts were made."""
    hidden = model.a(x)
    with torch.autocast(x.device.type, enabled=False):
        exact = model.b(hidden.float())
        with torch.autocast(x.device.type, torch.float16):
            nested = model.c(hidden.float())
    custom = Product.apply(hidden, model.b.weight), model.exact.apply(hidden, model.c.weight)
    listed = hidden.softmax(1), hidden.sum(1), hidden.exp(), F.layer_norm(hidden, [6]), hidden.norm(dim=1)
    return hidden, exact, nested, *custom, *listed, F.pad(hidden, (1, 1), "reflect")


def compare_regions(device):
    """Returns the results' dtypes."""
    theirs = case_of(regions, exact=exact_product(device)).model.to(device)
    ours = parallelized(theirs, PIPELINE if device == "cpu" else {"workers": 1, "microbatches": 2})
    results, x = [], rows(4, 0, 0)[0].to(device)
    for model in (ours, theirs):
        with torch.autocast(device, torch.bfloat16):
            outputs = model(x)
        sum(output.float().square().mean() for output in outputs).backward()
        results.append([each.detach().cpu() for each in (*outputs, *(p.grad for p in model.parameters()))])
    for found, expected in zip(*results, strict=True):
        torch.testing.assert_close(found, expected, rtol=0, atol=2**-6 * float(expected.abs().max()))
    assert millrace.explain(ours).native_share == 1
    millrace.release(ours)
    return [str(output.dtype).removeprefix("torch.") for output in outputs]


def test_regions_and_custom_functions():
    low = "bfloat16"
    assert compare_regions("cpu") == [low, "float32", "float16", low, "float32", *[low] * 5, "float32"]


def two_layers(model, x):
    return model.b(model.a(x).tanh())


def in_own_region(model, x):
    with model.region:
        return two_layers(model, x).to(x.dtype)


def test_autocast_inside_the_forward_pass():
    case = case_of(in_own_region, region=torch.autocast("cpu"))
    explanation = assert_trains_as_pytorch(case, outside=False)
    assert (explanation.native_share, explanation.conversions) == (1, 1)


@pytest.mark.filterwarnings("ignore:millrace.*in Python")
@pytest.mark.parametrize("whole", [True, False])
def test_trainer_follows_only_the_models_own_autocast(whole):
    def forward(model, x):
        return in_own_region(model, x if whole or x.sum() > 0 else -x) + model.c(model.a(x))

    model, batch = case_of(forward, region=torch.autocast("cpu")).model, rows(4, 0, 0)
    expected = F.mse_loss(model(batch[0]), batch[1]).item()
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    options = {"loss": F.mse_loss, "parallel": PIPELINE, "train": STRICT if whole else {}, "verbose": False}
    with torch.autocast("cpu", torch.float16), millrace.Trainer(model, optimizer, **options) as trainer:
        assert trainer.step(batch) == pytest.approx(expected, rel=1e-6)
        assert trainer.verify(batch)


def test_each_setting_has_its_own_conversion():
    model = parallelized(case_of(two_layers).model)
    for dtype in (torch.bfloat16, None, torch.float16) * 2:
        with torch.autocast("cpu", dtype, enabled=dtype is not None):
            assert model(torch.ones(4, 4)).dtype == (dtype or torch.float32)
    assert millrace.explain(model).conversions == 3


@pytest.mark.parametrize("warm", [False, True])
def test_the_cache_of_casts_keeps_real_tensors(warm):
    """The cache lasts as long as the outer region, and the inner one turns it on again."""
    model = parallelized(case_of(torch.autocast("cpu", cache_enabled=True)(two_layers)).model)
    x = torch.ones(4, 4)

    def in_python():
        return F.linear(F.linear(x, *model.a.parameters()).tanh(), *model.b.parameters())

    with torch.autocast("cpu"):
        if warm:
            in_python()
        output = model(x)
        assert torch.is_autocast_cache_enabled()
        expected = in_python()
    assert type(expected) is torch.Tensor
    torch.testing.assert_close(output, expected)
    output.sum().backward()
    assert model.a.weight.grad.any()


def small_loss(model, x, target):
    return F.mse_loss(two_layers(model, x).to(target.dtype), target) * 2**-24


def scaled_steps(model, device):
    """The gradients and the scale after each step. The scale grows until it overflows."""
    optimizer = torch.optim.SGD(model.parameters(), lr=0)
    scaler = torch.amp.GradScaler(device, init_scale=2.0**32, growth_factor=64, growth_interval=2)
    batch = [each.to(device) for each in rows(4, 0, 0)]
    for _ in range(12):
        optimizer.zero_grad()
        with torch.autocast(device, torch.float16):
            loss = model(*batch)
        scaler.scale(loss).backward()
        scaler.step(optimizer)
        scaler.update()
        yield gradient(model), scaler.get_scale()


def compare_scaled_steps(device):
    theirs = case_of(small_loss).model
    exact = copy.deepcopy(theirs).double()
    exact(*(each.double() for each in rows(4, 0, 0))).backward()
    ours = parallelized(theirs.to(device), PIPELINE if device == "cpu" else {"workers": 1})
    skipped = 0
    steps = zip(scaled_steps(ours, device), scaled_steps(theirs, device), strict=True)
    for (found, scale), (expected, expected_scale) in steps:
        assert scale == expected_scale
        if expected.isfinite().all():
            assert_as_exact(found, expected, gradient(exact))
        else:
            skipped += 1
    assert 0 < skipped < 9 and millrace.explain(ours).native_share == 1


def test_grad_scaler():
    compare_scaled_steps("cpu")


def test_a_loss_scale_that_always_changes_with_float16_weights():
    theirs = case_of(lambda model, x: two_layers(model, x).float().square().mean() * 2**-24).model.half()
    ours, x = parallelized(theirs), rows(4, 0, 0)[0].half()
    for step in range(12):
        for model in (ours, theirs):
            model.zero_grad()
            (model(x) * 2**24 * (1 + step)).backward()
        assert (gradient(ours) - gradient(theirs)).norm() < 2**-9 * gradient(theirs).norm()


def test_many_microbatches_add_up_in_float32():
    theirs = case_of(lambda model, x: two_layers(model, x).square().mean()).model.bfloat16()
    ours, exact = parallelized(theirs, {"stages": 2, "microbatches": 64}), copy.deepcopy(theirs).double()
    x = torch.ones(64, 4)
    losses = [model(x.to(model.a.weight.dtype)) for model in (ours, theirs, exact)]
    for loss in losses:
        loss.backward()
    torch.testing.assert_close(losses[0], losses[1], rtol=2**-7, atol=0)
    assert_as_exact(*map(gradient, (ours, theirs, exact)))


def count_casts(microbatches):
    model = nn.Sequential(*(nn.Linear(4, 4) for _ in range(8))).to(simulated_gpus.NAME)
    model = parallelized(model, {"workers": 1, "microbatches": microbatches})
    x = torch.ones(8, 4).to(simulated_gpus.NAME)
    with torch.no_grad(), torch.autocast(simulated_gpus.NAME):
        model(x)
        simulated_gpus.take_counts()
        model(x)
    counts = simulated_gpus.take_counts()
    return counts["operator_calls"] - counts["aten::addmm"]


def on_device():
    options = {"device": simulated_gpus.NAME, "parallel": {"workers": 1, "microbatches": 2}}
    compare_scaled_steps(simulated_gpus.NAME)
    return {
        "dtypes": compare_regions(simulated_gpus.NAME),
        "share": assert_trains_as_pytorch(ARCHITECTURES["llama"](), torch.float16, **options).native_share,
        "casts": [count_casts(microbatches) for microbatches in (2, 4)],
    }


@functools.cache
def device_results():
    return simulated_gpus.run(on_device)


def test_a_device_has_its_own_cast_lists():
    low = "bfloat16"
    assert device_results()["dtypes"] == [low, "float32", "float16", low, *["float32"] * 6, low]
    assert device_results()["share"] == 1


def test_microbatches_share_the_casts_of_the_weights():
    few, many = device_results()["casts"]
    assert 16 <= few <= many < few + 16  # the model has 16 tensors


def test_trl_fine_tunes_with_its_defaults():
    assert_trl_trains_on_two_stages(lambda: ARCHITECTURES["llama"]().model, sft_trainer, steps=3)
