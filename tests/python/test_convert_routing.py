"""Rows that are sorted or selected: mixtures of experts, and sizes that depend on data."""

import copy
import os

import pytest
import torch
from converting import Net, assert_close, assert_trains_like_pytorch, classes, infer, native_step, numbers
from torch import nn
from torch.nn import functional as F

import millrace
from millrace._convert import convert_evaluation, convert_training, eager_step

pytestmark = pytest.mark.usefixtures("isolated")
full_only = pytest.mark.skipif(os.environ.get("MILLRACE_FULL") != "1", reason="runs in the full check")
EXPERTS = 4


def cases(table, quick):
    """The first `quick` names, or all in the full check."""
    return list(table)[: None if os.environ.get("MILLRACE_FULL") == "1" else quick]


def mixture(route):
    def middle(self, hidden):
        tokens = hidden.flatten(0, 1)
        return hidden + route(self, tokens, self.gate(tokens).softmax(-1)).view_as(hidden)

    return Net(
        middle,
        gate=nn.Linear(8, EXPERTS),
        weight=nn.Parameter(torch.randn(EXPERTS, 8, 8) / 3),
        bias=nn.Parameter(torch.randn(EXPERTS, 8)),
        experts=nn.ModuleList(nn.Sequential(nn.Linear(8, 8), nn.GELU()) for _ in range(2)),
    )


def copied_back(rows, order):
    return torch.empty_like(rows).index_copy_(0, order, rows)


def inverted(rows, order):
    inverse = torch.empty_like(order)
    inverse[order] = torch.arange(len(order))
    return rows[inverse]


def grouped(unsort=copied_back, token=lambda order: order // 2, change=torch.tanh, sort=torch.sort):
    def route(self, tokens, scores):
        weights, chosen = scores.topk(2)
        keys, order = sort(chosen.flatten())
        ends = keys.float().histc(EXPERTS, 0, EXPERTS - 1).cumsum(0, dtype=torch.int32)
        rows = F.grouped_mm(tokens[token(order)], self.weight.transpose(-2, -1), offs=ends) + self.bias[keys]
        return (unsort(change(rows), order).view(-1, 2, 8) * weights[..., None]).sum(1)

    return route


def looped(change=lambda rows: rows, limit=lambda mask: mask):
    def route(self, tokens, scores):
        weights, chosen = scores.topk(2)
        result = torch.zeros_like(tokens)
        for number, expert in enumerate(self.experts):
            token, slot = torch.where(limit(chosen == number))
            result.index_add_(0, token, change(expert(tokens[token])) * weights[token, slot, None])
        return result

    return route


def masked(self, tokens, scores):
    result = torch.zeros_like(tokens)
    for number, expert in enumerate(self.experts):
        mask = scores.argmax(1) == number
        result[mask] += expert(tokens[mask]) * scores[mask, number : number + 1]
    return result


def expert_choice(self, tokens, scores):
    weights, token = scores[:, 0].topk(len(tokens) // 2)
    return torch.zeros_like(tokens).index_add(0, token, self.experts[0](tokens[token]) * weights[:, None])


def placeholders(self, tokens, scores):
    return tokens.masked_scatter(scores[:, :1] > -1, self.experts[0](tokens))


INDEPENDENT = {
    "grouped": grouped(),
    "loop": looped(),
    "mask": masked,
    "argsort": grouped(lambda rows, order: rows[order.argsort()]),
    "inverse": grouped(inverted),
    "added back": grouped(lambda rows, order: torch.zeros_like(rows).index_add(0, order, rows)),
    "token numbers": grouped(token=lambda order: torch.arange(len(order) // 2).repeat_interleave(2)[order]),
    "normalized": looped(lambda rows: F.layer_norm(rows, [8]).softmax(1)),
    "split": looped(lambda rows: torch.cat(rows.chunk(2, 1)[::-1], 1)),
    "idle experts": looped(limit=lambda mask: mask & ~mask),
}


@pytest.mark.parametrize("name", cases(INDEPENDENT, 1))
def test_a_mixture_of_experts_is_divided(name):
    model = mixture(INDEPENDENT[name])
    converted = convert_training(model, numbers(4, 5), F.mse_loss)
    assert converted.manifest["whole_batch"] == ""
    assert_trains_like_pytorch(converted, model, numbers(7, 9), F.mse_loss, [1, 4, 2])
    assert_trains_like_pytorch(converted, model, numbers(6, 1), F.mse_loss, [1] * 6)
    x, target = batch = numbers(3, 4)
    evaluation = convert_evaluation(model, batch, F.mse_loss, converted)
    torch.testing.assert_close(infer(evaluation, batch)[0], F.mse_loss(model(x), target))


class Normalized(torch.autograd.Function):
    @staticmethod
    def forward(ctx, x):
        ctx.save_for_backward(x)
        return x.clone()

    @staticmethod
    def backward(ctx, gradient):
        return gradient * (12 / ctx.saved_tensors[0].norm()).clamp(max=1)


COUPLED = {
    "capacity of sorted rows": grouped(change=lambda rows: rows * (torch.arange(len(rows)) < 99)[:, None]),
    "placeholders": placeholders,
    "capacity": looped(limit=lambda mask: mask & (mask.cumsum(0) < 12)),
    "capacity of selected rows": looped(lambda rows: rows * (torch.arange(len(rows)) < 20)[:, None]),
    "hidden isin": lambda self, tokens, scores: tokens + torch.isin(tokens.long(), scores.long() + 9),
    "hidden renorm": lambda self, tokens, scores: tokens.renorm(2, 1, 5.0),
    "hidden index": lambda self, tokens, scores: tokens.view(-1, 2, 4).tril(len(tokens) // 60),
    "hidden in backward": lambda self, tokens, scores: Normalized.apply(tokens),
    "expert choice": expert_choice,
    "not sorted back": grouped(lambda rows, order: rows),
    "sorted twice": grouped(lambda rows, order: rows[order]),
    "other tokens": grouped(token=lambda order: order // 4),
    "descending": grouped(sort=lambda keys: keys.sort(descending=True)),
    "neighbours": grouped(change=lambda rows: rows.view(-1, 16).softmax(1).view(-1, 8)),
    "softmax": looped(lambda rows: rows.softmax(0)),
    "centred": looped(lambda rows: rows - rows.mean(0)),
    "table by position": looped(lambda rows: rows * torch.eye(99).gather(1, rows.argmax(1, keepdim=True))),
    "scaled by the load": looped(lambda rows: rows / len(rows)),
}


@pytest.mark.parametrize("name", cases(COUPLED, 1))
def test_routing_across_samples_is_found_without_the_numerical_check(name):
    model = mixture(COUPLED[name])
    converted = convert_training(model, numbers(4, 5), F.mse_loss)
    assert "'middle'" in converted.manifest["whole_batch"]
    assert "when the batch is divided" not in converted.manifest["whole_batch"]
    assert_trains_like_pytorch(converted, model, numbers(7, 9), F.mse_loss, [7])


@full_only
def test_noise_on_selected_rows_needs_the_whole_batch():
    model, batch = mixture(looped(lambda rows: rows * torch.rand_like(rows))), numbers(5, 7)
    converted = convert_training(model, numbers(4, 5), F.mse_loss)
    assert "(uniform)" in converted.manifest["whole_batch"]
    expected = eager_step(model, batch, F.mse_loss, converted, seed=0, step=0, part_sizes=[5])
    assert_close(*native_step(converted, batch, [5]), *expected)


def by_rows(output, target):
    kept = target[:, 0] > 0
    return F.cross_entropy(output[kept].flatten(0, 1), target[kept].flatten())


def gathered(output, target):
    index = target[:, 0].nonzero()
    return output[:, 0].gather(0, index.expand(len(index), 4)).square().mean()


def rewritten_mask(output, target):
    mask = target > 0
    first = output.detach()[mask].mean()
    mask &= target > 1
    return first + output[mask].square().mean()


SELECTING_LOSSES = {
    "cross-entropy": (True, lambda o, t: F.cross_entropy(o[t > 0], t[t > 0])),
    "masked_select": (True, lambda o, t: o.masked_select(t[..., None] > 0).square().mean()),
    "mean of own choice": (False, lambda o, t: o[o > 0].mean()),
    "sum of own choice": (True, lambda o, t: o[o > 0].sum()),
    "smoothed": (True, lambda o, t: F.cross_entropy(o[t > 0], t[t > 0], label_smoothing=0.1)),
    "mse": (True, lambda o, t: F.mse_loss(o[t > 0], torch.ones_like(o[t > 0]))),
    "length": (True, lambda o, t: o[t > 0].square().sum() / len(o[t > 0])),
    "whole rows": (True, by_rows),
    "gather": (True, gathered),
    "rewritten mask": (True, rewritten_mask),
    "constant mask": (True, lambda o, t: o[..., torch.arange(4) != 1].square().mean()),
    "two selections": (False, lambda o, t: torch.cat([o[t == 1], -o[t == 2]]).exp().mean()),
    "scaled by the count": (False, lambda o, t: (o * o[t > 0].numel()).mean()),
    "nested": (False, lambda o, t: o[t > 0][t[t > 0] > 1].mean()),
    "pairs": (False, lambda o, t: (o[t == 1] @ o[t == 2].T).mean()),
    "sample numbers": (False, lambda o, t: (o[t > 0].sum(1) * torch.where(t > 0)[0]).mean()),
    "unique": (False, lambda o, t: o[..., t.unique()].square().mean()),
}


@pytest.mark.parametrize("name", cases(SELECTING_LOSSES, 1))
def test_a_loss_selects_elements(name):
    divides, loss = SELECTING_LOSSES[name]
    model, batch = Net(), classes(7, 9)
    batch[1][0] = 0  # the first microbatch selects nothing
    converted = convert_training(model, classes(4, 5), loss)
    assert (converted.manifest["whole_batch"] == "") == divides
    assert "when the batch is divided" not in converted.manifest["whole_batch"]
    assert_trains_like_pytorch(converted, model, batch, loss, [1, 4, 2] if divides else [7])
    evaluation = convert_evaluation(model, batch, loss, converted)
    torch.testing.assert_close(infer(evaluation, batch)[0], loss(model(batch[0]), batch[1]))


@full_only
def test_a_mean_of_nothing_is_nan_and_has_zero_gradients():
    converted = convert_training(Net(), classes(4), SELECTING_LOSSES["cross-entropy"][1])
    shares, gradients = native_step(converted, (torch.randn(3, 6), torch.zeros(3).long()), [1, 2])
    assert torch.tensor(shares).isnan().all()
    assert not any(gradient.any() for gradient in gradients.values())


@pytest.mark.parametrize(
    "loss",
    [
        lambda o, t: o[t > 0].mean() if len(o[t > 0]) > 0 else o.sum(),
        lambda o, t: o[t > 0].mean() if o[t > 0].numel() else o.sum(),
        lambda o, t: sum(row.sum() for row in o[t > 0]),
        lambda o, t: (o[t > 0] * o[t < 3]).mean(),
        lambda o, t: o[t.nonzero().squeeze()].mean(0).sum(),
    ],
)
@full_only
def test_assumptions_about_a_selection_are_rejected(loss):
    with pytest.raises(millrace.Error, match=r"the loss.*depends on the data") as caught:
        convert_training(Net(), classes(4), loss)
    assert caught.value.code == "unsupported"


def test_a_wrong_sample_order_is_found_although_a_zero_hides_it():
    def loss(output, target):
        return (output.flatten(0, 1) + 0 * target.transpose(0, 1).flatten(0, 1)).square().mean()

    assert "rearranges the samples" in convert_training(Net(), numbers(3, 5), loss).manifest["whole_batch"]


@full_only
def test_concatenated_terms_of_different_lengths_are_divided():
    def loss(output, target):
        return torch.cat([output.flatten(), output[:, 0]]).square().mean()

    model = Net()
    converted = convert_training(model, numbers(3), loss)
    assert converted.manifest["whole_batch"] == ""
    assert_trains_like_pytorch(converted, model, numbers(5), loss, [2, 3])


@pytest.mark.parametrize("name", list(INDEPENDENT)[:3])
@full_only
def test_a_parallelized_mixture_runs_as_a_pipeline(name):
    reference, x = mixture(INDEPENDENT[name]), torch.randn(5, 7, 6)
    layout = {"workers": 2, "stages": 2, "microbatches": 2}
    model = millrace.parallelize(copy.deepcopy(reference), parallel=layout, train={"fallback": "error"})
    for each in (reference, model):
        each(x).square().mean().backward()
    assert millrace.explain(model).microbatches == 2
    millrace.release(model)
    torch.testing.assert_close(*([p.grad for p in each.parameters()] for each in (model, reference)))
