"""Operators with out=, integer random draws, and operators registered through torch.library."""

import copy
import json
import os
import warnings

import pytest
import torch
from converting import Net, assert_close, assert_trains_like_pytorch, infer, native_step, numbers
from torch import Tensor
from torch.nn import functional as F

import millrace
from millrace._convert import convert_prediction, convert_training, eager_step

pytestmark = pytest.mark.usefixtures("isolated")
full_only = pytest.mark.skipif(os.environ.get("MILLRACE_FULL") != "1", reason="runs in the full check")
PIPELINE = {"workers": 2, "stages": 2, "microbatches": 2}


def test_out_arguments():
    def middle(self, hidden):
        values, indices, ramp, product = torch.empty(0), torch.empty(0).long(), torch.empty(0), torch.empty(0)
        table = torch.zeros_like(hidden)
        with torch.no_grad():
            torch.max(hidden, 1, keepdim=True, out=(values, indices))
            torch.arange(8, out=ramp)
            torch.matmul(hidden, torch.ones(8, 8), out=product)
            torch.sin(hidden[:, :4], out=table[:, 4:])
        return hidden * values + hidden.gather(1, indices) * ramp + table + product.view(len(product), 8)

    model = Net(middle)
    converted = convert_training(model, numbers(4), F.mse_loss)
    assert_trains_like_pytorch(converted, model, numbers(7), F.mse_loss, [1, 4, 2])


def test_integer_draws_do_not_depend_on_the_division():
    def middle(self, h):
        h = h[:, torch.randperm(8)] * torch.randint(1, 4, (len(h), 1)) + torch.empty_like(h).random_(3)
        h = h.gather(1, h.softmax(1).multinomial(8, True)) + h.gather(1, h.softmax(1).multinomial(1))
        return h * torch.randint_like(h, 2) + torch.randint(3, h.shape, out=torch.empty(0))

    model, batch = Net(middle), numbers(5)
    converted = convert_training(model, numbers(2), F.mse_loss)
    assert converted.manifest["whole_batch"] == ""
    shares, gradients = native_step(converted, batch, [2, 1, 2], step=8)
    expected = eager_step(model, batch, F.mse_loss, converted, seed=0, step=8, part_sizes=[5])
    assert_close(shares, gradients, *expected)
    assert native_step(converted, batch, [2, 1, 2], step=9)[0] != shares


@pytest.mark.parametrize("partner", [torch.randperm, lambda n: torch.randint(n, (n,))])
@full_only
def test_a_random_partner_needs_the_whole_batch(partner):
    model, batch = Net(lambda self, h: h + h[partner(len(h))]), numbers(7)
    converted = convert_training(model, numbers(4), F.mse_loss)
    assert "'middle'" in converted.manifest["whole_batch"]
    expected = eager_step(model, batch, F.mse_loss, converted, seed=0, step=0, part_sizes=[7])
    assert_close(*native_step(converted, batch, [7]), *expected)


@full_only
def test_integer_draws_have_the_distributions_of_pytorch():
    def draws(x):
        count, weights = len(x), x * torch.tensor([0.0, 1, 2, 0, 5, 0])
        return [
            torch.randint(-2, 3, (count,)) + 2,
            torch.randint(1 << 40, (count,)) % 4,
            torch.empty(count, dtype=torch.int64).random_() // (1 << 61),
            torch.empty(count, dtype=torch.bool).random_(),
            torch.empty(count).random_(2, 5),
            torch.empty(count).geometric_(0.4).clamp(max=5),
            torch.randperm(count) * 4 // count + torch.arange(count) * 2 // count,
            weights.multinomial(2)[:, 1],
            weights.multinomial(2, replacement=True).sum(1),
        ]

    model, x = Net(), torch.ones(40000, 6)
    training = convert_training(model, numbers(2), F.mse_loss)
    model.forward = draws
    for ours, theirs in zip(infer(convert_prediction(model, x[:4], training), x), draws(x), strict=True):
        assert ours.dtype == theirs.dtype
        torch.testing.assert_close(ours.long().bincount(), theirs.long().bincount(), rtol=0.12, atol=0)


@torch.library.custom_op("millrace_test::fill", mutates_args=(), tags=torch.Tag.pointwise)
def sine(x: Tensor, limit: float) -> Tensor:
    """Named like one of PyTorch's operators. Its gradient is clipped at `limit`."""
    if x.isnan().any():
        raise ValueError("no sine of NaN")
    return x.sin()


@torch.library.custom_op("millrace_test::sine_backward", mutates_args=(), tags=torch.Tag.pointwise)
def sine_backward(x: Tensor, gradient: Tensor, limit: float) -> Tensor:
    return (gradient * x.cos()).clamp(-limit, limit)


@torch.library.custom_op("millrace_test::centre", mutates_args=())
def centre(x: Tensor) -> Tensor:
    return x - x.mean(0) if len(x) > 5 else x.clone()


@torch.library.custom_op("millrace_test::clear", mutates_args=["x"])
def clear(x: Tensor) -> None:
    x.zero_()


@torch.library.custom_op("millrace_test::without_fake", mutates_args=())
def without_fake(x: Tensor) -> Tensor:
    return x.clone()


def save(ctx, inputs, output):
    ctx.save_for_backward(inputs[0])
    ctx.limit = inputs[1]


for operator in (sine, sine_backward, centre):
    operator.register_fake(lambda x, *rest: torch.empty_like(x))
sine.register_autograd(
    lambda ctx, gradient: (sine_backward(*ctx.saved_tensors, gradient, ctx.limit), None), setup_context=save
)


def with_sine():
    return Net(lambda self, h: sine(h, torch.inf))


@full_only
def test_a_registered_operator_is_not_divided_and_its_gradient_is_not_cached():
    model = Net(lambda self, h: centre(h))
    for backward in (lambda ctx, gradient: centre(gradient), lambda ctx, gradient: -gradient):
        centre.register_autograd(backward)
        converted = convert_training(model, numbers(4), F.mse_loss)
        assert "millrace_test::centre" in converted.manifest["whole_batch"]
        assert_trains_like_pytorch(converted, model, numbers(7), F.mse_loss, [7])


def test_a_python_operator_runs_on_the_workers(tmp_path):
    model, (x, target) = with_sine(), numbers(6)
    reference = copy.deepcopy(model)
    F.mse_loss(reference(x), target).backward()
    torch.optim.SGD(reference.parameters(), lr=0.1).step()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with millrace.Trainer(
        model,
        optimizer,
        loss=F.mse_loss,
        parallel=PIPELINE,
        train={"fallback": "error"},
        run_dir=tmp_path / "run",
    ) as trainer:
        trainer.step((x, target))
        with pytest.raises(millrace.Error, match="no sine of NaN"):
            trainer.step((x * torch.nan, target))
        with pytest.warns(match="millrace_test::fill"):
            trainer.save_checkpoint()
    torch.testing.assert_close(model.state_dict(), reference.state_dict())


@full_only
@pytest.mark.parametrize("processes", [1, 2])
def test_only_threads_run_a_registered_operator(processes):
    reference, x = with_sine(), torch.randn(6, 6)
    model = millrace.parallelize(copy.deepcopy(reference), parallel=PIPELINE, processes=processes)
    with warnings.catch_warnings(record=True):
        warnings.simplefilter("always")
        for each in (reference, model):
            each(x).square().mean().backward()
    assert bool(millrace.explain(model).fallbacks) == (processes > 1)
    millrace.release(model)
    torch.testing.assert_close(*([p.grad for p in each.parameters()] for each in (model, reference)))


def test_a_model_folder_holds_no_registered_operator(tmp_path):
    folder = tmp_path / "model"
    with pytest.raises(millrace.Error, match=r"millrace_test::fill.*model folder"):
        millrace.convert(with_sine(), numbers(4), folder, F.mse_loss)
    assert not folder.exists()
    millrace.convert(Net(), numbers(4), folder, F.mse_loss)
    (folder / "model.json").write_text(
        json.dumps(convert_training(with_sine(), numbers(4), F.mse_loss).manifest)
    )
    with pytest.raises(millrace.Error, match="millrace_test::fill is not a tensor operator"):
        millrace.train({"model": {"path": str(folder)}, "data": {"name": "synthetic"}})


@pytest.mark.parametrize(
    ("middle", "message"),
    [
        (lambda self, h: sine(h, 5.0), "not linear"),
        (lambda self, h: clear(h.detach()) or h, "writes into an argument"),
        (lambda self, h: h + without_fake(h.detach()), "no fake impl"),
        (lambda self, h: h[:, torch.randperm(8, generator=torch.Generator())], "generator of its own"),
        (lambda self, h: torch.manual_seed(0) and h[:, torch.randperm(8)], "sets PyTorch's generator"),
        (lambda self, h: h + torch.sin(h.detach(), out=torch.empty(3)), "resizes"),
    ],
)
@full_only
def test_rejection(middle, message):
    with pytest.raises(millrace.Error, match=message) as caught:
        convert_training(Net(middle), numbers(4), F.mse_loss)
    assert caught.value.code == "unsupported"


@full_only
def test_operators_of_a_native_extension():
    ops = pytest.importorskip("torchvision.ops")

    def middle(self, hidden):
        image = hidden.view(-1, 2, 2, 2)
        image = self.deform(image, image.tanh())
        boxes = torch.cat([torch.arange(len(image))[:, None], torch.arange(4.0).expand(len(image), 4) / 2], 1)
        return ops.roi_align(image, boxes, 2).flatten(1)

    model = Net(middle, deform=ops.DeformConv2d(2, 2, 1))
    converted = convert_training(model, numbers(4), F.mse_loss)
    assert_trains_like_pytorch(converted, model, numbers(7), F.mse_loss, [7])
