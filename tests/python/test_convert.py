"""Converted models against eager PyTorch: architectures, losses, sizes, randomness, cache and folder."""

import copy
import itertools
import json
import math
import os
import random
import re

import numpy as np
import pytest
import torch
from architectures import ARCHITECTURES, IGNORED, VOCABULARY, tagged_text, text, token_loss
from safetensors.torch import load_file
from torch import nn
from torch.nn import functional as F
from torch.utils.checkpoint import checkpoint

from millrace import Error, _native
from millrace._convert import (
    backward,
    conversion,
    convert,
    convert_evaluation,
    convert_prediction,
    convert_training,
    eager_step,
)

FULL = os.environ.get("MILLRACE_FULL") == "1"


@pytest.fixture(autouse=True)
def isolated(tmp_path, monkeypatch):
    monkeypatch.setenv("MILLRACE_CACHE", str(tmp_path / "cache"))
    torch.set_num_threads(1)
    torch.manual_seed(0)


class Net(nn.Module):
    """Two linear maps around `middle(self, hidden)`, which may use the keyword arguments as attributes."""

    def __init__(self, middle=lambda self, hidden: hidden.tanh(), buffers=(), **attributes):
        super().__init__()
        self.first = nn.Linear(6, 8)
        self.middle = Middle(middle, dict(buffers), attributes)
        self.last = nn.Linear(8, 4)

    def forward(self, x):
        return self.last(self.middle(self.first(x)))


class Middle(nn.Module):
    def __init__(self, function, buffers, attributes):
        super().__init__()
        self.function = function
        for name, value in buffers.items():
            self.register_buffer(name, value)
        for name, value in attributes.items():
            setattr(self, name, value)

    def forward(self, hidden):
        return self.function(self, hidden)


def around(module):
    return Net(lambda self, hidden: self.inner(hidden), inner=module)


def classes(samples, *length):
    return torch.randn(samples, *length, 6), torch.randint(4, (samples, *length))


def numbers(samples, *length):
    return torch.randn(samples, *length, 6), torch.rand(samples, *length, 4)


def forward(converted, microbatch, buffers, seed=0, step=0):
    outputs, stash = [], []
    for layer in range(len(converted.manifest["layers"])):
        outputs, saved = converted.native.forward(layer, microbatch, outputs, buffers, seed, step)
        stash.append(saved)
    return outputs, stash


def infer(converted, batch):
    inputs = converted.flatten(batch)
    return forward(converted, converted.native.microbatch(inputs, 0, len(inputs[0])), buffers_of(converted))[
        0
    ]


def buffers_of(converted):
    names = [tensor["name"] for tensor in converted.manifest["tensors"] if tensor["kind"] == "buffer"]
    return {name: converted.tensors[name].clone() for name in names}


def native_step(converted, batch, parts, buffers=None, seed=0, step=0):
    """The parts' shares of the loss, and the summed gradients."""
    shares, gradients = [], {}
    buffers = buffers_of(converted) if buffers is None else buffers
    for first, count in zip(itertools.accumulate([0, *parts]), parts, strict=False):
        microbatch = converted.native.microbatch(converted.flatten(batch), first, count)
        (share,), stash = forward(converted, microbatch, buffers, seed, step)
        shares.append(share.item())
        flowing = [torch.ones_like(share)]
        for layer in reversed(range(len(stash))):
            flowing, weights = converted.native.backward(layer, stash[layer], flowing)
            for name, gradient in weights.items():
                gradients[name] = gradients.get(name, 0) + gradient
    return shares, gradients


def pytorch_loss(model, batch, loss):
    if loss is None:
        return model(**batch).loss
    inputs, target = batch
    return loss(model(*inputs) if isinstance(inputs, tuple) else model(inputs), target)


def assert_close(shares, gradients, expected_loss, expected, tolerance=2e-5):
    assert sum(shares) == pytest.approx(expected_loss, rel=tolerance)
    assert gradients.keys() == expected.keys()
    scale = max(gradient.abs().max() for gradient in expected.values())
    assert scale > 0
    for name, gradient in expected.items():
        assert (gradients[name] - gradient).abs().max() <= tolerance * scale, name


def assert_trains_like_pytorch(converted, model, batch, loss, parts, tolerance=2e-5):
    buffers = buffers_of(converted)
    shares, gradients = native_step(converted, batch, parts, buffers)
    value = pytorch_loss(model, batch, loss)
    model.zero_grad()
    value.backward()
    expected = {name: p.grad.to_dense() for name, p in model.named_parameters() if p.grad is not None}
    assert_close(shares, gradients, value.item(), expected, tolerance)
    for name, buffer in buffers.items():
        torch.testing.assert_close(buffer, model.get_buffer(name))


def operators(graph):
    return [node["op"] for node in graph["nodes"]]


def layer_names(converted):
    return [layer["name"] for layer in converted.manifest["layers"]]


def kinds(converted):
    return {tensor["name"]: tensor["kind"] for tensor in converted.manifest["tensors"]}


# Architectures


@pytest.mark.parametrize("name", ARCHITECTURES if FULL else ["unet", "gpt2", "lstm"])
def test_architecture(name):
    case = ARCHITECTURES[name]()
    model, loss = case.model, case.loss
    training = convert_training(model, case.batch(4, 9, 0), loss)
    assert training.manifest["whole_batch"] == ""
    assert len(training.manifest["layers"]) >= 4
    assert_trains_like_pytorch(training, model, case.batch(6, 13, 1), loss, [1, 3, 2], 1e-4)
    assert_trains_like_pytorch(training, model, case.batch(1, 5, 2), loss, [1], 1e-4)

    evaluation = convert_evaluation(model, case.batch(2, 9, 0), loss, training)
    for ours, theirs in zip(evaluation.manifest["layers"], training.manifest["layers"], strict=True):
        assert all(ours[key] == theirs[key] for key in ("name", "parameters", "buffers"))
    batch = case.batch(5, 11, 4)
    value, weight, _, counted = infer(evaluation, batch)
    torch.testing.assert_close(value, pytorch_loss(model.eval(), batch, loss))
    labels = batch[1] if loss else batch["labels"][:, name in ("gpt2", "llama") :]
    assert weight == counted == (labels != IGNORED).sum()


def test_gpt2_has_a_layer_per_block_and_a_tied_head():
    case = ARCHITECTURES["gpt2"]()
    training = convert_training(case.model, case.batch(1, 9, 0), None)
    assert layer_names(training) == ["transformer.wte", "transformer.h.0", "transformer.h.1", "lm_head"]
    first, block, _, head = training.manifest["layers"]
    assert "transformer.wte.weight" in set(first["parameters"]) & set(head["parameters"])
    assert [output["shape"] for output in block["outputs"]] == [["B", "T", 16]]
    assert "aten::_scaled_dot_product_flash_attention_for_cpu" in operators(block["forward"])
    assert operators(block["input_gradient"]).count("aten::mm") == 4
    assert operators(block["weight_gradient"]).count("aten::mm") == 4
    assert [entry["name"] for entry in training.manifest["inputs"]] == [
        "input_ids",
        "labels",
        "attention_mask",
    ]
    assert training.manifest["example"] == {"B": 1, "T": 9}
    assert case.model.config.use_cache
    state_names = [name for tensor in training.manifest["tensors"] for name in tensor["state_names"]]
    assert sorted(state_names) == sorted(case.model.state_dict())

    def unlabelled(samples, length):
        return {key: value for key, value in text(samples, length, 1).items() if key != "labels"}

    prediction = convert_prediction(case.model, unlabelled(2, 9), training)
    for inputs in (unlabelled(3, 6), unlabelled(1, 1)):
        output, expected = prediction.unflatten(infer(prediction, inputs)), case.model.eval()(**inputs)
        assert type(output) is type(expected)
        torch.testing.assert_close(output.logits, expected.logits)


def test_float64():
    model = Net().double()
    x, target = classes(5)
    converted = convert_training(model, (x[:2].double(), target[:2]), F.cross_entropy)
    assert converted.manifest["dtype"] == "float64"
    assert_trains_like_pytorch(converted, model, (x.double(), target), F.cross_entropy, [2, 3], 1e-13)


# Layers


def test_a_small_model_has_four_layers():
    model = nn.Sequential(nn.Linear(6, 8), nn.ReLU(), nn.Linear(8, 4))
    assert layer_names(convert_training(model, classes(3), F.cross_entropy)) == ["0", "1", "2", "loss"]


def test_frozen_unused_and_unheld_parameters_are_constants():
    model = Net(lambda self, hidden: self.used(hidden), used=nn.Linear(8, 8), unused=nn.Linear(2, 2))
    model.first.requires_grad_(False)
    held = [name for name, _ in model.named_parameters() if name != "last.bias"]
    converted = convert_training(model, classes(3), F.cross_entropy, held)
    trained = [name for name, kind in kinds(converted).items() if kind == "parameter"]
    assert trained == ["middle.used.weight", "middle.used.bias", "last.weight"]
    first = converted.manifest["layers"][0]
    assert first["input_gradient"]["nodes"] == first["weight_gradient"]["nodes"] == []
    assert not any(output["gradient"] for output in first["outputs"])
    assert converted.tensors["first.weight"].data_ptr() == model.first.weight.data_ptr()


def test_backward_graphs_save_no_weight():
    model = nn.Sequential(
        nn.Conv1d(6, 8, 3),
        nn.utils.parametrizations.weight_norm(nn.Conv1d(8, 8, 3)),
        nn.Conv1d(8, 8, 1),
        nn.Flatten(),
        nn.Linear(8, 4),
    )
    batch = torch.randn(3, 6, 5), torch.randint(4, (3,))
    converted = convert_training(model, batch, F.cross_entropy)
    assert_trains_like_pytorch(converted, model, batch, F.cross_entropy, [2, 1])

    def reads(node):
        return {arg["value"] for arg in node["args"] if isinstance(arg, dict) and "value" in arg}

    for layer in converted.manifest["layers"]:
        weights = {f"tensor.{name}" for name in layer["parameters"]}
        derived = set()
        for node in layer["forward"]["nodes"]:
            if reads(node) and reads(node) <= weights | derived:
                derived.update(node["outputs"])
        assert not any(reads(node) & derived for node in layer["input_gradient"]["nodes"])
        assert not any(reads(node) & (derived | weights) for node in layer["weight_gradient"]["nodes"])
    plain = converted.manifest["layers"][2]
    masks = [
        [node["args"][-1] for node in plain[graph]["nodes"] if node["op"] == "aten::convolution_backward"]
        for graph in ("input_gradient", "weight_gradient")
    ]
    assert masks == [[[True, False, False]], [[False, True, True]]]


def test_an_auxiliary_loss_passes_through_later_layers():
    class Auxiliary(nn.Module):
        def __init__(self):
            super().__init__()
            self.blocks = nn.ModuleList(nn.Linear(6, 6) for _ in range(4))
            self.side = nn.Linear(6, 4)

        def forward(self, x, target):
            x = self.blocks[0](x)
            extra = F.cross_entropy(self.side(x), target) if self.training else 0
            for block in self.blocks[1:]:
                x = block(x.tanh())
            return F.cross_entropy(x, target) + 0.3 * extra

    model, batch = Auxiliary(), classes(5)
    training = convert_training(model, classes(3), None)
    assert [] in [output["shape"] for output in training.manifest["layers"][2]["outputs"]]
    shares, _ = native_step(training, batch, [1, 4])
    assert sum(shares) == pytest.approx(model(*batch).item())
    evaluation = convert_evaluation(model, batch, None, training)
    torch.testing.assert_close(infer(evaluation, batch)[0], model.eval()(*batch))


# What a forward pass may do


def without_gradient(self, hidden):
    with torch.no_grad():
        scale = hidden.abs().amax(-1, keepdim=True)
    return hidden / scale


def written_views(self, hidden):
    result = hidden.clone()
    early = result[:, :4]
    result[:, 2:6] *= 2
    result.t()[0] = 1.0
    result.view(-1, 2, 4)[:, 1].add_(hidden[:, :4])
    result[result > 1] = 0.5
    result.unsqueeze_(1).squeeze_(1)
    return result + early.sum(1, keepdim=True)


def filled_output(self, hidden):
    result = torch.zeros(len(hidden), 8)
    result[:, :4] = hidden[:, 4:]
    result[:, 2:] += hidden[:, :6].sin()
    return result + torch.empty_like(hidden).index_copy_(1, torch.arange(8).flip(0), hidden)


def cached_table(self, hidden):
    if self.table is None:
        self.table = torch.arange(8.0)
    return hidden * self.table


FORWARDS = {
    "no_grad": lambda: Net(without_gradient),
    "detach": lambda: Net(lambda self, h: 2 * h.detach() - h),
    "written views": lambda: Net(written_views),
    "filled output": lambda: Net(filled_output),
    "squeeze": lambda: Net(lambda self, h: h[:, None].squeeze().view(-1, 8)),
    "len": lambda: Net(lambda self, h: h.view(len(h), 2, 4).softmax(1).view(len(h), -1) / len(h)),
    "row indices": lambda: Net(lambda self, h: h * h[torch.arange(h.shape[0]), h.argmax(1)][:, None]),
    "checkpoint": lambda: Net(lambda self, h: checkpoint(torch.sin, h, use_reentrant=False)),
    "reentrant checkpoint": lambda: Net(lambda self, h: checkpoint(torch.sin, h, use_reentrant=True)),
    "plain tensors": lambda: Net(
        lambda self, h: h * self.gain + torch.tensor([1.0] * 8), gain=torch.randn(8)
    ),
    "constant's value": lambda: Net(lambda self, h: h * self.gain.item(), {"gain": torch.tensor(3.0)}),
    "cached table": lambda: Net(cached_table, table=None),
    "layer drop of 0": lambda: Net(lambda self, h: h if torch.rand([]) < 0.0 else h.sin()),
    "shared module": lambda: Net(lambda self, h: self.inner(self.inner(h).sin()), inner=nn.Linear(8, 8)),
    "instance norm": lambda: Net(lambda self, h: F.instance_norm(h.view(-1, 2, 4)).flatten(1)),
    "group norm": lambda: around(nn.GroupNorm(2, 8)),
}


@pytest.mark.parametrize("name", FORWARDS)
def test_forward(name):
    model = FORWARDS[name]()
    converted = convert_training(model, classes(4), F.cross_entropy)
    assert converted.manifest["whole_batch"] == ""
    assert_trains_like_pytorch(converted, model, classes(7), F.cross_entropy, [1, 4, 2])


@pytest.mark.parametrize(
    "make", [lambda: nn.EmbeddingBag(VOCABULARY, 4), lambda: nn.Embedding(VOCABULARY, 4, sparse=True)]
)
def test_embeddings(make):
    def loss(output, target):
        return output.square().mean()

    model = make()
    converted = convert_training(model, tagged_text(3, 5, 0), loss)
    assert_trains_like_pytorch(converted, model, tagged_text(4, 7, 1), loss, [1, 3])


def test_batch_norm_uses_each_part():
    model = around(nn.BatchNorm1d(8))
    converted = convert_training(model, classes(4), F.cross_entropy)
    assert converted.manifest["whole_batch"] == ""
    assert [layer["name"] for layer in converted.manifest["layers"] if layer["mixes_samples"]] == [
        "middle.inner"
    ]
    x, target = batch = classes(9)
    shares, gradients = native_step(converted, batch, [4, 5])
    reference = eager_step(model, batch, F.cross_entropy, converted, seed=0, step=0, part_sizes=[4, 5])
    assert_close(shares, gradients, *reference)
    assert model.middle.inner.num_batches_tracked == 0
    twin = copy.deepcopy(model)
    assert sum(shares) == pytest.approx(F.cross_entropy(torch.cat([twin(x[:4]), twin(x[4:])]), target).item())
    assert_trains_like_pytorch(converted, model, batch, F.cross_entropy, [9])
    prediction = convert_prediction(model, x, converted)
    torch.testing.assert_close(prediction.unflatten(infer(prediction, x[:1])), model.eval()(x[:1]))


def test_modes_and_generator_are_kept():
    def draws(model):
        modes, state = [module.training for module in model.modules()], torch.get_rng_state()
        converted = convert_training(model, batch, F.cross_entropy)
        convert_evaluation(model, batch, F.cross_entropy, converted)
        assert [module.training for module in model.modules()] == modes
        assert torch.equal(torch.get_rng_state(), state)
        assert all(parameter.grad is None for parameter in model.parameters())
        return "millrace::uniform" in json.dumps(converted.manifest)

    model, batch = around(nn.Dropout()), classes(3)
    assert draws(model.eval())
    model.train().middle.eval()
    assert not draws(model)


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
    "sorted rows": (lambda: Net(lambda self, h: h[torch.arange(len(h)) // 2]), F.mse_loss, "other samples"),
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


# Sizes


class Encoder(nn.Module):
    def __init__(self, dropout=0.0):
        super().__init__()
        self.embedding = nn.Embedding(VOCABULARY, 8)
        layer = nn.TransformerEncoderLayer(8, 2, 16, dropout)
        self.encoder = nn.TransformerEncoder(layer, 2, enable_nested_tensor=False)
        self.head = nn.Linear(8, VOCABULARY)

    def forward(self, tokens):
        causal = torch.ones(tokens.shape[1], tokens.shape[1], dtype=torch.bool).triu(1)
        hidden = self.encoder(self.embedding(tokens.T), causal, src_key_padding_mask=tokens == 0)
        return self.head(hidden).transpose(0, 1)


def recurrent(kind, **options):
    inner = kind(8, 8 // (1 + options.get("bidirectional", False)), 2, batch_first=True, **options)
    return Net(lambda self, h: self.inner(h)[0] + self.inner(h)[0][:, -1:], inner=inner)


def test_sequence_first_transformer_with_a_length_equal_to_other_sizes():
    model = Encoder()
    converted = convert_training(model, tagged_text(8, 8, 0), token_loss)
    assert converted.manifest["whole_batch"] == ""
    assert_trains_like_pytorch(converted, model, tagged_text(3, 13, 1), token_loss, [1, 2])


@pytest.mark.parametrize(("kind", "options"), [(nn.GRU, {"bidirectional": True}), (nn.RNN, {"bias": False})])
def test_recurrent_network_on_floats(kind, options):
    model = recurrent(kind, **options)
    converted = convert_training(model, numbers(2, 6), F.mse_loss)
    assert [entry["shape"] for entry in converted.manifest["inputs"]] == [["B", "T", 6], ["B", "T", 4]]
    assert_trains_like_pytorch(converted, model, numbers(4, 11), F.mse_loss, [3, 1])
    assert_trains_like_pytorch(converted, model, numbers(2, 1), F.mse_loss, [1, 1])


BRANCHES = {
    "long": (lambda self, h: h.sin() if h.shape[1] > 8 else h, (3, 8), (3, 9)),
    "one position": (lambda self, h: h.sin() if h.shape[1] == 1 else h, (3, 2), (3, 1)),
    "large batch": (lambda self, h: h.sin() if h.shape[0] > 3 else h, (9, 4), (3, 4)),
    "one sample": (lambda self, h: h.sin() if len(h) == 1 else h, (2, 4), (1, 4)),
}


@pytest.mark.parametrize("name", BRANCHES)
def test_a_branch_on_a_size_becomes_a_guard(name):
    function, same, other = BRANCHES[name]
    model = Net(function)
    converted = convert_training(model, numbers(4, 5), F.mse_loss)
    assert_trains_like_pytorch(converted, model, numbers(*same), F.mse_loss, [1, same[0] - 1])
    with pytest.raises(Error, match=r"test_convert\.py:\d+: .*h\.sin"):
        native_step(converted, numbers(*other), [other[0]])


def test_a_first_batch_of_one_sample_never_trains_the_other_branch():
    with pytest.raises(Error, match=r"h\.sin"):
        converted = convert_training(Net(BRANCHES["one sample"][0]), numbers(1, 5), F.mse_loss)
        native_step(converted, numbers(1, 5), [1])


def test_a_convolution_accepts_any_batch_and_length():
    model = Net(lambda self, h: self.inner(h.mT).mT, inner=nn.Conv1d(8, 8, 3, padding=1))
    converted = convert_training(model, numbers(2, 5), F.mse_loss)
    assert converted.manifest["guards"] == []
    assert_trains_like_pytorch(converted, model, numbers(40, 33), F.mse_loss, [39, 1])


@pytest.mark.parametrize(
    "function",
    [
        lambda self, h: F.max_pool1d(h.mT, 2).mT,
        lambda self, h: F.max_pool1d(h.mT, h.shape[1]).mT,
        lambda self, h: h / math.sqrt(h.shape[1]) / torch.tensor(h.shape[0]),
        lambda self, h: h[:, :-1].reshape(-1, 8),
        lambda self, h: torch.cdist(h, torch.eye(8)),
    ],
)
def test_the_length_stays_open(function):
    def loss(output, target):
        return output.square().mean()

    model = Net(function)
    converted = convert_training(model, numbers(3, 9), loss)
    for length in (2, 30):
        assert_trains_like_pytorch(converted, model, numbers(4, length), loss, [1, 3])


def test_a_loop_over_positions_fixes_the_length():
    model = Net(lambda self, h: torch.stack([h[:, t] * t for t in range(h.shape[1])], 1))
    converted = convert_training(model, numbers(2, 5), F.mse_loss)
    assert converted.manifest["inputs"][0]["shape"] == ["B", 5, 6]
    assert_trains_like_pytorch(converted, model, numbers(3, 5), F.mse_loss, [2, 1])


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
    assert [node["args"][2] for node in nodes if node["op"] == "millrace::uniform"] == list(range(8))


# Rejections


class Reverse(torch.autograd.Function):
    @staticmethod
    def forward(ctx, x):
        return x.view_as(x)

    @staticmethod
    def backward(ctx, gradient):
        return -gradient


def hooked(self, hidden):
    hidden.register_hook(torch.neg)
    return hidden


def counting(self, hidden):
    self.calls += 1
    return hidden if self.calls < 1000 else hidden.sin()


def remembering(self, hidden):
    result = hidden + self.memory
    self.memory = hidden.detach().mean(0)
    return result


def clipping(self, hidden):
    self.gain.data.clamp_(0, 1)
    return hidden * self.gain


def replacing(self, hidden):
    self.gain.data = self.gain.clamp(0, 1)
    return hidden * self.gain


def packing(self, hidden):
    packed = nn.utils.rnn.pack_padded_sequence(hidden[:, None], hidden.new_ones(len(hidden)).long(), True)
    return self.inner(packed)[0].data


def changed(change):
    model = around(nn.Linear(8, 8))
    change(model.middle.inner)
    return model


def with_counter():
    counter = itertools.count()
    return Net(lambda self, h: h * next(counter))


REJECTED = {
    "custom function": (lambda: Net(lambda self, h: Reverse.apply(h)), "'middle'.*autograd.Function Reverse"),
    "tensor hook": (lambda: Net(hooked), "'middle'.*register_hook.*tensor hook"),
    "parameter hook": (lambda: changed(lambda m: m.weight.register_hook(torch.neg)), "'middle.inner'.*hook"),
    "backward hook": (
        lambda: changed(lambda m: m.register_full_backward_hook(print)),
        "'middle.inner'.*hook",
    ),
    "if": (
        lambda: Net(lambda self, h: h if h.sum() > 0 else -h),
        r"'middle' \(test_convert.py.*if h.sum.*where",
    ),
    "tolist": (lambda: Net(lambda self, h: h * h.tolist()[0][0]), "'middle'.*reads a tensor's value"),
    "selection": (lambda: Net(lambda self, h: h * h[h > 0].mean()), "'middle'.*depends on the data"),
    "numpy": (lambda: Net(lambda self, h: h * h.detach().numpy().max()), "'middle'.*NumPy"),
    "loop over samples": (lambda: Net(lambda self, h: torch.stack(list(h))), "stack.*only for batches of 4"),
    "randint": (lambda: Net(lambda self, h: h * torch.randint(3, (8,))), "'middle'.*no randint"),
    "python random": (lambda: Net(lambda self, h: h * (random.random() < 2)), "Python's random"),
    "numpy random": (lambda: Net(lambda self, h: h * (np.random.rand() < 2)), "NumPy's random"),
    "own generator": (
        lambda: Net(lambda self, h: h * float(self.source.random() < 2), source=np.random.default_rng()),
        "'middle'.*generator 'source'",
    ),
    "counter": (lambda: Net(counting, calls=0), "'middle'.*'calls' changes"),
    "memory": (lambda: Net(remembering, memory=torch.zeros(8)), "'middle'.*'memory' carries"),
    "outside state": (with_counter, "does not compute what PyTorch does"),
    "clipped parameter": (lambda: Net(clipping, gain=nn.Parameter(torch.ones(8))), "'middle'.*overwrites"),
    "replaced data": (lambda: Net(replacing, gain=nn.Parameter(torch.ones(8))), "'middle'.*assigns"),
    "cumulative norm": (
        lambda: around(nn.BatchNorm1d(8, momentum=None)),
        "'middle.inner'.*num_batches_tracked",
    ),
    "packed": (lambda: Net(packing, inner=nn.GRU(8, 8)), "'middle'.*depend"),
    "half": (lambda: Net().bfloat16(), r"'first'.*model.float\(\)"),
    "meta": (lambda: Net().to("meta"), "'first'.*is on meta"),
    "lazy": (lambda: around(nn.LazyLinear(8)), "'middle.inner'.*not initialized"),
    "all frozen": (lambda: Net().requires_grad_(False), "no trainable parameter"),
}


@pytest.mark.parametrize("name", REJECTED)
def test_rejection(name):
    make, message = REJECTED[name]
    model = make()
    attributes = dict(vars(model.middle))
    with pytest.raises(Error, match=message) as caught:
        convert_training(model, classes(4), F.cross_entropy)
    assert caught.value.code == "unsupported"
    assert all(vars(model.middle)[key] is value for key, value in attributes.items())


def test_a_loss_must_be_one_number():
    with pytest.raises(Error, match=r"the loss.*one floating-point number"):
        convert_training(Net(), classes(4), nn.CrossEntropyLoss(reduction="none"))
    with pytest.raises(Error, match="no scalar loss"):
        convert_training(Net(), {"x": torch.ones(2, 6)}, None)


def test_the_check_finds_a_wrong_gradient(monkeypatch):
    def faulty(forward, nodes, *rest):
        for node in nodes:
            if node.name == "elu_backward":
                node.set("scale", 1.01)
        return split(forward, nodes, *rest)

    split = backward._split
    monkeypatch.setattr(backward, "_split", faulty)
    with pytest.raises(Error, match=r"'middle.inner'.*a gradient differs"):
        convert_training(around(nn.ELU()), classes(4), F.cross_entropy)


# Batches


@pytest.mark.parametrize(
    ("batch", "message"),
    [
        (torch.ones(2, 6), r"a batch is \(inputs, target\)"),
        ((np.ones((2, 6)), torch.ones(2, 4)), "convert it to a tensor"),
        ((torch.ones(0, 6), torch.ones(0, 4)), "at least one sample"),
        ((torch.ones(2, 5), torch.ones(2, 4)), "fails on the batch"),
        ((torch.ones(2, 6), torch.full((2,), 9)), "fails on the batch.*out of bounds"),
    ],
)
def test_malformed_example(batch, message):
    with pytest.raises(Error, match=message) as caught:
        convert_training(Net(), batch, F.cross_entropy)
    assert caught.value.code == "invalid-argument"


def test_flatten():
    class Scaled(Net):
        def forward(self, x, shift, scale):
            return {"scores": (super().forward(x + shift) * scale, None)}

    def loss(output, target):
        return F.mse_loss(output["scores"][0], target)

    model, (x, target), shift = Scaled(), numbers(3), torch.ones(3, 6)
    converted = convert_training(model, ({"shift": shift, "scale": 2, "x": x}, target), loss)
    flat = converted.flatten([{"x": x, "scale": 2, "shift": shift}, target])
    assert list(map(id, flat)) == [id(x), id(target), id(shift)]
    with pytest.raises(Error, match=r"\['scale'\]: expected 2.* got 3"):
        converted.flatten(({"x": x, "scale": 3, "shift": shift}, target))
    with pytest.raises(Error, match=r"expected a dict with the keys \['scale', 'shift', 'x'\]"):
        converted.flatten(({"x": x}, target))
    prediction = convert_prediction(model, (x, shift, 5), converted)
    torch.testing.assert_close(prediction.unflatten(infer(prediction, (x, shift, 5))), model(x, shift, 5))


# The cache


@pytest.fixture
def builds(monkeypatch):
    calls, build = [], conversion._build
    monkeypatch.setattr(conversion, "_build", lambda *args: calls.append(args) or build(*args))
    return calls


def test_the_cache_serves_other_weights_and_sizes(builds):
    convert_training(Net(), numbers(3, 5), F.mse_loss)
    model = Net()
    converted = convert_training(model, numbers(7, 9), F.mse_loss)
    assert len(builds) == 1
    assert converted.manifest["example"] == {"B": 7, "T": 9}
    assert_trains_like_pytorch(converted, model, numbers(2, 3), F.mse_loss, [1, 1])


def test_the_cache_notices_changed_behaviour(builds):
    def middle(self, hidden):
        return hidden * self.gain * self.table if hidden.shape[1] < self.limit else hidden

    base = {"gain": 2.0, "table": torch.ones(8), "limit": 50}
    for change in ({}, {"gain": 3.0}, {"table": torch.zeros(8)}, {"limit": 60}):
        convert_training(Net(middle, **base | change), numbers(3, 5), F.mse_loss)
    convert_training(Net(middle, **base), numbers(3, 5), F.l1_loss)
    convert_training(Net(middle, **base), numbers(3, 5), F.mse_loss, ["last.bias"])
    assert len(builds) == 6


def test_a_damaged_or_unwritable_cache_only_costs_time(builds, tmp_path, monkeypatch):
    expected = convert_training(Net(), numbers(3), F.mse_loss).manifest
    (file,) = (tmp_path / "cache" / "conversions").iterdir()
    for damage in (file.read_text().replace("aten::tanh", "aten::sinh"), "{", "[]"):
        file.write_text(damage)
        assert convert_training(Net(), numbers(3), F.mse_loss).manifest == expected
    monkeypatch.setenv("MILLRACE_CACHE", str(file))
    assert convert_training(Net(), numbers(3), F.mse_loss).manifest == expected
    assert len(builds) == 5


# The folder


def test_folder(tmp_path):
    model, folder = around(nn.BatchNorm1d(8)), tmp_path / "models" / "net"
    for _ in range(2):
        convert(model, classes(4), folder, nn.CrossEntropyLoss(WEIGHTS))
    assert list(folder.parent.iterdir()) == [folder]
    tensors = load_file(folder / "weights.safetensors")
    torch.testing.assert_close({name: tensors[name] for name in model.state_dict()}, dict(model.state_dict()))
    for file, purpose in (("model", "train"), ("evaluate", "evaluate"), ("predict", "predict")):
        manifest = (folder / f"{file}.json").read_text()
        assert json.loads(manifest)["purpose"] == purpose
        _native.Model(manifest, tensors)


def test_folder_leaves_out_what_cannot_be_converted(tmp_path):
    model = Net(lambda self, h: h if self.training or h.sum() > 0 else -h)
    with pytest.warns(UserWarning, match="will not support (evaluation|prediction)"):
        convert(model, classes(4), tmp_path / "net", F.cross_entropy)
    assert {file.name for file in (tmp_path / "net").iterdir()} == {"model.json", "weights.safetensors"}


@pytest.mark.parametrize("name", ["notes.txt", "model.json"])
def test_folder_replaces_nothing_else(tmp_path, name):
    (tmp_path / name).write_text("{}")
    for path in (tmp_path, tmp_path / name):
        with pytest.raises(Error, match="not a model folder"):
            convert(Net(), classes(4), path, F.cross_entropy)
    assert (tmp_path / name).read_text() == "{}"
