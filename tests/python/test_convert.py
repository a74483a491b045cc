"""Which models convert, into which layers, and which are rejected."""

import copy
import itertools
import json
import random

import numpy as np
import pytest
import torch
from architectures import ARCHITECTURES, IGNORED, VOCABULARY, tagged_text, text
from converting import (
    Net,
    around,
    assert_close,
    assert_trains_like_pytorch,
    classes,
    infer,
    kinds,
    layer_names,
    native_step,
    operators,
    pytorch_loss,
)
from torch import nn
from torch.nn import functional as F
from torch.utils.checkpoint import checkpoint
from training import FULL

from millrace import Error
from millrace._convert import convert_evaluation, convert_prediction, convert_training, eager_step
from millrace._convert.passes import backward

pytestmark = pytest.mark.usefixtures("isolated")


# Architectures


@pytest.mark.parametrize("name", ARCHITECTURES if FULL else ["unet", "gpt2", "lstm", "vit"])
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
    assert "millrace::attention" in operators(block["forward"])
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


# Rejections


class Clip(torch.autograd.Function):
    @staticmethod
    def forward(ctx, x):
        return x.view_as(x)

    @staticmethod
    def backward(ctx, gradient):
        return gradient.clamp(-1, 1)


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
    "custom function": (lambda: Net(lambda self, h: Clip.apply(h)), "'middle'.*Clip is not linear"),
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
    "selection": (lambda: Net(lambda self, h: h if len(h[h > 0]) else -h), "'middle'.*depends on the data"),
    "numpy": (lambda: Net(lambda self, h: h * h.detach().numpy().max()), "'middle'.*NumPy"),
    "loop over samples": (lambda: Net(lambda self, h: torch.stack(list(h))), "stack.*only for batches of 4"),
    "poisson": (lambda: Net(lambda self, h: h * torch.poisson(h.exp())), "'middle'.*no poisson"),
    "python random": (lambda: Net(lambda self, h: h * (random.random() < 2)), "Python's random"),
    "numpy random": (lambda: Net(lambda self, h: h * (np.random.rand() < 2)), "NumPy's random"),
    "own generator": (
        lambda: Net(lambda self, h: h * float(self.source.random() < 2), source=np.random.default_rng()),
        "middle.source is an iterator or a random generator",
    ),
    "counter": (lambda: Net(counting, calls=0), "'middle'.*'calls' changes"),
    "memory": (lambda: Net(remembering, memory=torch.zeros(8)), "'middle'.*'memory' carries"),
    "outside state": (with_counter, "'counter' is an iterator"),
    "clipped parameter": (lambda: Net(clipping, gain=nn.Parameter(torch.ones(8))), "'middle'.*overwrites"),
    "replaced data": (lambda: Net(replacing, gain=nn.Parameter(torch.ones(8))), "'middle'.*assigns"),
    "cumulative norm": (
        lambda: around(nn.BatchNorm1d(8, momentum=None)),
        "'middle.inner'.*num_batches_tracked",
    ),
    "packed": (lambda: Net(packing, inner=nn.GRU(8, 8)), "'middle'.*depend"),
    "float8": (lambda: Net().to(torch.float8_e4m3fn), "'first'.*float8"),
    "meta": (lambda: Net().to("meta"), "'first'.*is on meta"),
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
