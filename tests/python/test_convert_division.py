"""Dividing a batch changes neither a converted model's loss nor its random numbers."""

import re

import pytest
import torch
from architectures import IGNORED, tagged_text, token_loss
from converting import (
    Encoder,
    Net,
    around,
    assert_close,
    assert_trains_like_pytorch,
    classes,
    infer,
    native_step,
    numbers,
    recurrent,
)
from torch import nn
from torch.nn import functional as F
from torch.utils.checkpoint import checkpoint

from millrace._convert import (
    convert_evaluation,
    convert_prediction,
    convert_training,
    eager_step,
)

pytestmark = pytest.mark.usefixtures("isolated")


# Losses

WEIGHTS = torch.tensor([0.5, 1.0, 2.0, 3.0])


def ignoring(target):
    return target.masked_fill(target == 0, IGNORED)


def masked_mean(output, target):
    mask = target > 0.5
    return ((output - target).square() * mask).sum() / mask.sum().clamp(min=1)


LOSSES = {
    "ignored": (classes, lambda o, t: F.cross_entropy(o, ignoring(t))),
    "weighted": (classes, nn.CrossEntropyLoss(WEIGHTS, ignore_index=1)),
    "smoothed": (classes, lambda o, t: F.cross_entropy(o, ignoring(t), label_smoothing=0.1)),
    "weighted and smoothed": (
        classes,
        lambda o, t: F.cross_entropy(o, ignoring(t), WEIGHTS, label_smoothing=0.1),
    ),
    "probabilities": (numbers, lambda o, t: F.cross_entropy(o, t.softmax(1), label_smoothing=0.1)),
    "one hot": (classes, lambda o, t: -(o.log_softmax(1) * F.one_hot(t, 4)).sum() / o.size(0)),
    "focal": (classes, lambda o, t: (F.cross_entropy(o, t, reduction="none") ** 2).mean()),
    "sum": (classes, nn.CrossEntropyLoss(reduction="sum")),
    "margin": (classes, F.multi_margin_loss),
    "mse": (numbers, F.mse_loss),
    "l1": (numbers, F.l1_loss),
    "smooth l1": (numbers, F.smooth_l1_loss),
    "huber": (numbers, F.huber_loss),
    "bce": (numbers, lambda o, t: F.binary_cross_entropy(o.sigmoid(), t)),
    "bce with logits": (numbers, nn.BCEWithLogitsLoss(pos_weight=WEIGHTS)),
    "kl": (numbers, lambda o, t: F.kl_div(o.log_softmax(1), t.softmax(1), reduction="batchmean")),
    "gaussian": (numbers, lambda o, t: F.gaussian_nll_loss(o, t, F.softplus(o.flip(1)))),
    "nansum": (numbers, lambda o, t: (o + (t - 0.5).log()).nansum()),
    "flat row indices": (classes, lambda o, t: o.flatten()[4 * torch.arange(len(o)) + t].square().mean()),
    "cosine": (numbers, lambda o, t: 1 - F.cosine_similarity(o, t).mean()),
    "masked mean": (numbers, masked_mean),
    "standardized target": (numbers, lambda o, t: F.mse_loss(o, (t - t.mean(0)) / t.std())),
    "mean of column means": (numbers, lambda o, t: ((o - t).square().mean(0) * WEIGHTS).sum()),
    "several terms": (numbers, lambda o, t: torch.stack([masked_mean(o, t), F.l1_loss(o, t)]).sum() + 2),
    "count of ones": (numbers, lambda o, t: o.square().sum() / torch.ones_like(o).sum() / o.numel()),
}


@pytest.mark.parametrize("name", LOSSES)
def test_loss_is_divided(name):
    make, loss = LOSSES[name]
    model = Net()
    converted = convert_training(model, make(6), loss)
    assert converted.manifest["whole_batch"] == ""
    assert_trains_like_pytorch(converted, model, make(11), loss, [1, 7, 3])


def test_a_penalty_on_weights_counts_once():
    def loss(output, target):
        return F.mse_loss(output, target) + 0.1 * sum(p.square().sum() for p in model.parameters())

    model = Net()
    assert_trains_like_pytorch(convert_training(model, numbers(3), loss), model, numbers(6), loss, [1, 3, 2])


def test_the_mean_is_over_the_valid_targets_of_the_whole_batch():
    model = nn.Embedding.from_pretrained(torch.tensor([[-4.0], [-1.0]]), freeze=False)
    tokens = torch.tensor([[0] * 9, [1] * 9, [1] * 9])
    labels = torch.tensor([[0] + [IGNORED] * 8, [0] * 9, [IGNORED] * 9])
    converted = convert_training(
        model, (tokens, labels), lambda o, t: F.nll_loss(o.flatten(0, 1), t.flatten())
    )
    shares, gradients = native_step(converted, (tokens, labels), [1, 1, 1])
    assert shares == pytest.approx([0.4, 0.9, 0.0])
    torch.testing.assert_close(gradients["weight"], torch.tensor([[-0.1], [-0.9]]))


def moving_average(self, hidden):
    self.average = 0.9 * self.average + 0.1 * hidden.detach().mean(0)
    return hidden - self.average


def contrastive(output, target):
    return F.cross_entropy(output @ target.T, torch.arange(len(output)))


INDIVISIBLE = {
    "contrastive": (Net, contrastive, r"the loss pairs .*\(mm\)"),
    "dice": (Net, lambda o, t: 1 - (o.sigmoid() * t).sum() / (o.sigmoid() + t).sum(), r"the loss .*\(div\)"),
    "root": (Net, lambda o, t: F.mse_loss(o, t).sqrt(), r"the loss .*\(sqrt\)"),
    "balance": (Net, lambda o, t: (o.softmax(1).mean(0) * o.mean(0)).sum(), r"the loss .*\(mul\)"),
    "maximum": (Net, lambda o, t: (o - t).max(), r"the loss .*\(max\)"),
    "centred": (lambda: Net(lambda self, h: h - h.mean(0)), F.mse_loss, r"'middle' .*\(mean\)"),
    "softmax": (lambda: Net(lambda self, h: h.softmax(0)), F.mse_loss, r"'middle' .*\(_softmax\)"),
    "first rows": (
        Net,
        lambda o, t: ((o - t).square().sum(1) * (torch.arange(len(o)) < 4)).mean(),
        r"the loss .*position in the batch \(arange\)",
    ),
    "sorted rows": (lambda: Net(lambda self, h: h[torch.arange(len(h)) // 2]), F.mse_loss, "by an index"),
    "spectral norm": (
        lambda: around(nn.utils.parametrizations.spectral_norm(nn.Linear(8, 8))),
        F.mse_loss,
        "'middle.inner.*changes the buffer",
    ),
    "assigned buffer": (
        lambda: Net(moving_average, {"average": torch.zeros(8)}),
        F.mse_loss,
        "'middle' changes the buffer 'middle.average'",
    ),
}


@pytest.mark.parametrize("name", INDIVISIBLE)
def test_whole_batch(name):
    make, loss, reason = INDIVISIBLE[name]
    model = make()
    converted = convert_training(model, numbers(1), loss)
    assert re.search(reason, converted.manifest["whole_batch"])
    assert_trains_like_pytorch(converted, model, numbers(6), loss, [6])


SELECTIONS = {
    "index": lambda rows, partner: rows[partner],
    "index_select": lambda rows, partner: rows.index_select(0, partner),
    "gather": lambda rows, partner: rows.gather(-2, partner[:, None].expand(-1, 4)),
    "index_add": lambda rows, partner: torch.zeros_like(rows).index_add(0, partner, rows),
    "embedding": lambda rows, partner: F.embedding(partner, rows),
}


@pytest.mark.parametrize("name", SELECTIONS)
def test_an_index_of_samples_needs_the_whole_batch_although_the_first_batch_hides_it(name):
    def loss(output, target):
        partner, weight = target
        return (output + weight[:, None] * SELECTIONS[name](output, partner)).square().mean()

    model, x = Net(), torch.randn(6, 6)
    converted = convert_training(model, (x, (torch.zeros(6, dtype=torch.int64), torch.zeros(6))), loss)
    assert f"selects samples of the batch by an index ({name})" in converted.manifest["whole_batch"]
    assert_trains_like_pytorch(converted, model, (x, (torch.randperm(6), torch.rand(6))), loss, [6])


@pytest.mark.parametrize(
    ("name", "weight", "has_accuracy"),
    [
        ("weighted", lambda t: WEIGHTS[t[t != 1]].sum(), True),
        ("smoothed", lambda t: (t != 0).sum(), True),
        ("masked mean", lambda t: (t > 0.5).sum(), False),
        ("several terms", len, False),
    ],
)
def test_evaluation(name, weight, has_accuracy):
    make, loss = LOSSES[name]
    model, (x, target) = Net(), make(20)
    evaluation = convert_evaluation(model, make(5), loss, convert_training(model, make(5), loss))
    outputs = [output.item() for output in infer(evaluation, (x, target))]
    expected = [loss(model(x), target).item(), float(weight(target))]
    if has_accuracy:
        valid = target != (name == "weighted")
        expected += [(model(x).argmax(1) == target)[valid].sum().item(), valid.sum().item()]
    assert outputs == pytest.approx(expected)


# Randomness


def stochastic_depth(self, hidden):
    return hidden * hidden.new_empty(len(hidden), 1, 1).bernoulli_(0.7)


def reparameterized(self, hidden):
    return torch.distributions.Normal(hidden, hidden.exp()).rsample() + torch.randn_like(hidden)


RANDOM = {
    "dropout": lambda: around(nn.Sequential(nn.Dropout(0.3), nn.Dropout(0.3, inplace=True))),
    "channels": lambda: around(nn.Dropout1d(0.3)),
    "alpha": lambda: around(nn.AlphaDropout(0.3)),
    "attention": lambda: Net(lambda self, h: F.scaled_dot_product_attention(h, h, h, dropout_p=0.3)),
    "recurrent": lambda: recurrent(nn.LSTM, dropout=0.3),
    "sequence first": lambda: Net(lambda self, h: F.dropout(h.transpose(0, 1)).transpose(0, 1)),
    "stochastic depth": lambda: Net(stochastic_depth),
    "normal": lambda: Net(reparameterized),
    "gumbel": lambda: Net(lambda self, h: F.gumbel_softmax(h, hard=True)),
    "shared by the batch": lambda: Net(lambda self, h: h * torch.rand(8)),
    "checkpointed": lambda: Net(lambda self, h: checkpoint(F.dropout, h, use_reentrant=False)),
}


@pytest.mark.parametrize("name", RANDOM)
def test_random_numbers_do_not_depend_on_the_division(name):
    model, batch = RANDOM[name](), numbers(5, 7)
    converted = convert_training(model, numbers(2, 4), F.mse_loss)
    assert converted.manifest["whole_batch"] == ""
    shares, gradients = native_step(converted, batch, [2, 1, 2], seed=3, step=8)
    assert_close(
        shares, gradients, *eager_step(model, batch, F.mse_loss, converted, seed=3, step=8, part_sizes=[5])
    )
    assert native_step(converted, batch, [2, 1, 2], seed=3, step=9)[0] != shares


@pytest.mark.parametrize(
    ("sample", "mean", "variance"),
    [
        (lambda ones: F.dropout(ones, 0.2), 1.0, 0.25),
        (lambda ones: torch.native_dropout(ones, 0.2, True)[0], 1.0, 0.25),
        (lambda ones: torch.bernoulli(0.3 * ones), 0.3, 0.21),
        (lambda ones: torch.normal(ones, 2.0), 1.0, 4.0),
        (lambda ones: ones.uniform_(1, 3), 2.0, 1 / 3),
        (lambda ones: ones.exponential_(2), 0.5, 0.25),
    ],
)
def test_distribution(sample, mean, variance):
    model = Net(lambda self, h: h)
    training = convert_training(model, numbers(2), F.mse_loss)
    model.forward = lambda x: sample(torch.ones(len(x), 10000))
    (values,) = infer(convert_prediction(model, torch.ones(2, 6), training), torch.ones(10, 6))
    assert (values.mean().item(), values.var().item()) == pytest.approx((mean, variance), rel=0.03)


def test_equal_blocks_draw_different_masks():
    model, batch = Encoder(dropout=0.2), tagged_text(3, 6, 0)
    converted = convert_training(model, batch, token_loss)
    nodes = [node for layer in converted.manifest["layers"] for node in layer["forward"]["nodes"]]
    places = {"millrace::uniform": 2, "millrace::attention": 10}
    assert [node["args"][places[node["op"]]] for node in nodes if node["op"] in places] == list(range(8))
