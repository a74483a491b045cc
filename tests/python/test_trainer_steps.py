"""Trainer.step against PyTorch's own loop."""

import copy
import math
import warnings

import pytest
import torch
from architectures import ARCHITECTURES
from safetensors.torch import save_file
from torch import nn
from torch.nn import functional as F
from torch.optim import SGD, Adam, AdamW, RMSprop, lr_scheduler
from training import (
    DATA_PARALLEL,
    FULL,
    LAYOUTS,
    TOKEN_BATCHES,
    TWO_BY_TWO,
    TWO_STAGES,
    TiedModel,
    assert_same_weights,
    assert_steps_match,
    flat,
    mlp,
    points,
    sgd,
    token_loss,
    train_eagerly,
)

import millrace
from millrace._training.backends import converted_check

POINTS = [points(8, 0), points(5, 1), points(6, 2)]


@pytest.mark.parametrize("layout", LAYOUTS if FULL else ["two-by-two"])
@pytest.mark.parametrize("name", ARCHITECTURES if FULL else ["gpt2", "lstm"])
def test_architecture_follows_eager_pytorch(name, layout):
    case, expected = ARCHITECTURES[name](), ARCHITECTURES[name]().model
    batches = [case.batch(6, 9, 0), case.batch(3, 12, 1), case.batch(5, 7, 2)]
    initial = flat(expected)
    losses = train_eagerly(expected, SGD(expected.parameters(), lr=0.01, momentum=0.9), case.loss, batches)
    optimizer = SGD(case.model.parameters(), lr=0.01, momentum=0.9)
    with millrace.Trainer(case.model, optimizer, loss=case.loss, parallel=LAYOUTS[layout]) as trainer:
        assert [trainer.step(batch) for batch in batches] == pytest.approx(losses, abs=1e-4)
    assert (flat(case.model) - flat(expected)).norm() <= 2e-3 * (flat(expected) - initial).norm()


@pytest.mark.parametrize("stages", [1, 2])
def test_buckets_take_parameters_in_one_order_on_all_replicas(stages):
    """The last batch leaves a replica without samples."""
    parallel = {"workers": 2 * stages, "stages": stages, "replicas": 2, "microbatches": 1, "bucket_bytes": 64}
    assert_steps_match(TiedModel(), token_loss, TOKEN_BATCHES, parallel=parallel)


def decay_groups(model):
    named = dict(model.named_parameters())
    biases = [named.pop(name) for name in list(named) if name.endswith("bias")]
    return [{"params": list(named.values())}, {"params": biases, "lr": 0.003, "weight_decay": 0.0}]


@pytest.mark.parametrize(
    "make",
    [
        lambda model: SGD(decay_groups(model), lr=0.1, momentum=0.8, nesterov=True, weight_decay=0.1),
        lambda model: Adam(model.parameters(), lr=0.01, weight_decay=0.1),
        lambda model: AdamW(decay_groups(model), lr=0.01, betas=(0.8, 0.9), weight_decay=0.1),
        lambda model: RMSprop(decay_groups(model), lr=0.01, momentum=0.5, centered=True, weight_decay=0.1),
    ],
    ids=["nesterov", "adam", "adamw", "rmsprop"],
)
def test_optimizer(make):
    assert_steps_match(TiedModel(), token_loss, TOKEN_BATCHES, make, parallel=TWO_BY_TWO)


@pytest.mark.parametrize(
    "make",
    [
        lambda optimizer: lr_scheduler.OneCycleLR(optimizer, [0.1, 0.02], total_steps=4, pct_start=0.5),
        lambda optimizer: lr_scheduler.LambdaLR(optimizer, lambda step: step / 3),
    ],
    ids=["one-cycle", "from-zero"],
)
def test_scheduler(make):
    def adamw(model):
        return AdamW(decay_groups(model), lr=0.01)

    assert_steps_match(TiedModel(), token_loss, TOKEN_BATCHES, adamw, make, parallel=TWO_STAGES)


@pytest.mark.parametrize(
    "parallel",
    [
        TWO_STAGES | {"recompute": "stage"},
        TWO_STAGES | {"recompute": "layer", "schedule": "gpipe"},
        TWO_BY_TWO | {"shard": "zero-1", "schedule": "1f1b"},
        TWO_BY_TWO | {"shard": "zero-3", "schedule": "1f1b"},
        {"workers": 3, "replicas": [2, 1], "microbatches": 2},
        {"workers": 2, "stages": 2, "microbatches": 2, "schedule": "1f1b-interleaved", "chunks": 2},
        {"workers": 2},
    ],
    ids=str,
)
def test_tied_weight_counts_once_in_the_clipped_norm(parallel):
    assert_steps_match(TiedModel(), token_loss, TOKEN_BATCHES, parallel=parallel, train={"clip_norm": 0.1})


def test_zero_3_gathers_a_converted_model_layer_by_layer():
    parallel = DATA_PARALLEL | {"shard": "zero-3", "microbatches": 2, "recompute": "layer"}
    model = TiedModel(width=368)  # each block is a ZeRO unit
    assert_steps_match(model, token_loss, TOKEN_BATCHES, parallel=parallel, train={"clip_norm": 0.1})


@pytest.mark.parametrize("shard", ["none", "zero-2"])
def test_a_large_tied_gradient_is_summed_in_windows(shard):
    model = TiedModel(width=32, vocabulary=70_000)  # a little more than one window
    assert_steps_match(model, token_loss, TOKEN_BATCHES[:2], parallel=TWO_BY_TWO | {"shard": shard})


def test_loss_is_the_mean_over_valid_targets():
    """The three microbatches have one target of loss 4, nine of loss 1, and none."""
    logits = torch.zeros(3, 9, 2, dtype=torch.float64)
    logits[0, :, 1], logits[1, :, 1] = math.log(math.exp(4) - 1), math.log(math.e - 1)
    labels = torch.full((3, 9), -100)
    labels[0, 0], labels[1] = 0, 0
    model = nn.Sequential(nn.Linear(2, 2, bias=False), nn.Linear(2, 2, bias=False)).double()
    for layer in model:
        nn.init.eye_(layer.weight)
    with millrace.Trainer(
        model, sgd(model), loss=token_loss, parallel=TWO_STAGES | {"microbatches": 3}
    ) as trainer:
        assert trainer.step((logits, labels)) == pytest.approx(1.3, abs=1e-12)


class Branches(nn.Module):
    """Two inputs, a frozen first layer, an unused layer, and a loss term from the middle."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.frozen = nn.Linear(4, 8).requires_grad_(False)
        self.unused = nn.Linear(3, 3)
        self.layers = nn.ModuleList(nn.Linear(8, 8) for _ in range(3))
        self.head = nn.Linear(8, 3)
        self.double()

    def forward(self, x, keep):
        x = self.frozen(x)
        positive, penalty = x > 0, 0
        for layer in self.layers:
            x = layer(x).tanh() * keep
            penalty = penalty + x.square().mean()
        return self.head(x * positive), penalty


@pytest.mark.parametrize(
    "parallel", [TWO_BY_TWO, {"workers": 4, "stages": 4, "plan": "equal-layers", "microbatches": 4}]
)
def test_frozen_and_unused_parameters_and_a_middle_loss(parallel):
    def loss(output, target):
        return F.cross_entropy(output[0], target) + 0.3 * output[1]

    def adamw(model):
        return AdamW(model.parameters(), lr=0.01, weight_decay=0.5)

    batches = [((x, (x[:, :1] > -1)), y) for x, y in POINTS]
    assert_steps_match(Branches(), loss, batches, adamw, parallel=parallel)


class Centered(nn.Module):
    def forward(self, x):
        return x - x.mean(0)


def test_model_that_needs_the_whole_batch_trains_undivided_or_is_rejected():
    def make():
        model = mlp()
        model.insert(2, Centered())
        return model

    assert_steps_match(make(), F.cross_entropy, POINTS, parallel={"workers": 2})
    with pytest.raises(millrace.Error, match=r"whole batch.*'2'.*microbatches = 1"):
        assert_steps_match(make(), F.cross_entropy, POINTS, parallel=TWO_STAGES, train={"fallback": "error"})


def test_batch_norm_updates_its_buffers():
    model = mlp()
    model.insert(1, nn.BatchNorm1d(8).double())
    assert_steps_match(model, F.cross_entropy, POINTS, parallel={"workers": 2, "stages": 2})
    assert model[1].num_batches_tracked == len(POINTS)


def test_dropout_is_the_same_on_every_layout():
    def trained(parallel):
        model = mlp()
        model.insert(2, nn.Dropout(0.5))
        with millrace.Trainer(model, sgd(model), loss=F.cross_entropy, parallel=parallel) as trainer:
            for batch in POINTS:
                trainer.step(batch)
        return model

    assert_same_weights(trained(TWO_BY_TWO), trained({"workers": 1}))


def test_optimizer_state_passes_in_both_directions():
    model, expected = mlp(), mlp()
    train_eagerly(expected, Adam(expected.parameters(), lr=0.01), F.cross_entropy, POINTS)
    optimizer = Adam(model.parameters(), lr=0.01)
    train_eagerly(model, optimizer, F.cross_entropy, POINTS[:1])
    with millrace.Trainer(model, optimizer, loss=F.cross_entropy, parallel=DATA_PARALLEL) as trainer:
        trainer.step(POINTS[1])
    train_eagerly(model, optimizer, F.cross_entropy, POINTS[2:])
    assert_same_weights(model, expected)


def test_steps_print_the_chosen_plan_once_and_no_other_candidate(capsys):
    class Notes(list):
        def on_note(self, event):
            self.append(str(event))

    model, notes = mlp(), Notes()
    options = {"loss": F.cross_entropy, "parallel": {"workers": 2}, "callbacks": [notes]}
    with millrace.Trainer(model, sgd(model), **options) as trainer:
        for batch in POINTS:
            trainer.step(batch)
        plan = str(trainer.plan(POINTS[0]))
    printed = capsys.readouterr().out
    assert printed.count("\nplan ") == printed.count(plan.splitlines()[0]) == 1
    assert "ranks used" in "".join(notes) and "ranks used" not in printed


class Tempered(nn.Linear):
    def __init__(self):
        super().__init__(4, 3, dtype=torch.float64)
        self.temperature = 1.0
        self.register_buffer("gain", torch.tensor(1.0))

    def forward(self, x):
        return super().forward(x) * self.gain / self.temperature


SMOOTHING = 0.0


@pytest.mark.parametrize(
    "name", ["model.temperature", "model.gain", "the variable 'scale'", "the variable 'SMOOTHING'"]
)
def test_a_value_that_changes_after_conversion_is_reported_once(name, monkeypatch):
    def loss(output, target):
        return scale * F.cross_entropy(output, target, label_smoothing=SMOOTHING)

    model, scale = Tempered(), 1.0
    save_file(model.state_dict(), "start.safetensors")
    options = {"parallel": {"workers": 1}, "train": {"init_weights": "start.safetensors"}}
    with millrace.Trainer(model, sgd(model), loss=loss, **options) as trainer, warnings.catch_warnings():
        warnings.filterwarnings("error", ".*changed after")
        trainer.step(POINTS[0])
        assert trainer.verify(POINTS[0])
        model.temperature = 1
        trainer.step(POINTS[0])
        if name == "model.temperature":
            model.temperature = 0.5
        elif name == "the variable 'scale'":
            scale = 0.5
        elif name == "the variable 'SMOOTHING'":
            monkeypatch.setitem(globals(), "SMOOTHING", 0.5)
        else:
            nn.init.constant_(getattr(model, name.removeprefix("model.")), 0.5)
        with pytest.warns(UserWarning, match=f"{name} changed after") as caught:
            trainer.step(POINTS[0])
        assert caught[0].filename == __file__
        trainer.step(POINTS[0])


def test_an_image_size_that_the_model_cannot_take_is_rejected():
    model = nn.Sequential(nn.Conv2d(1, 3, 3), nn.AdaptiveAvgPool2d(1), nn.Flatten())
    with millrace.Trainer(model, sgd(model), loss=F.cross_entropy, parallel={"workers": 1}) as trainer:
        trainer.step((torch.ones(2, 1, 6, 6), torch.arange(2)))
        with pytest.raises(millrace.Error, match=r"size 6 in dimension 3.*\[2, 1, 6, 2\].*Kernel size"):
            trainer.step((torch.ones(2, 1, 6, 2), torch.arange(2)))


def test_evaluate_predict_state_dict_and_plan():
    model = TiedModel()
    with millrace.Trainer(model, sgd(model), loss=token_loss, parallel=TWO_BY_TWO) as trainer:
        plan = trainer.plan(TOKEN_BATCHES[0])
        assert [len(stage["ranks"]) for stage in plan.stages] == [2, 2]
        assert plan.step_s > 0 and "zb-h1" in str(plan) and "<svg" in plan._repr_html_()
        assert plan.step_s == plan.step_range_s[0] < plan.step_range_s[1]
        assert "predicted range: " in str(plan)
        trainer.step(TOKEN_BATCHES[0])
        current = copy.deepcopy(model)
        current.load_state_dict(trainer.state_dict(), strict=True)
        assert torch.equal(flat(current), flat(model)) and not torch.equal(flat(model), flat(TiedModel()))
        tokens = TOKEN_BATCHES[1][0]
        torch.testing.assert_close(trainer.predict(tokens), current(tokens).detach())
        result = trainer.evaluate(TOKEN_BATCHES)
    logits = torch.cat([current(tokens).flatten(0, 1) for tokens, _ in TOKEN_BATCHES])
    labels = torch.cat([labels.flatten() for _, labels in TOKEN_BATCHES])
    accuracy = (logits.argmax(1) == labels).sum().item() / (labels >= 0).sum().item()
    assert result == pytest.approx({"loss": F.cross_entropy(logits, labels).item(), "accuracy": accuracy})


def test_verify_leaves_the_run_unchanged_and_finds_a_changed_module():
    model, expected = TiedModel(), TiedModel()
    train_eagerly(expected, Adam(expected.parameters()), token_loss, TOKEN_BATCHES[:2], clip_norm=0.1)
    options = {"loss": token_loss, "parallel": TWO_BY_TWO, "train": {"clip_norm": 0.1}}
    with millrace.Trainer(model, Adam(model.parameters()), **options) as trainer:
        trainer.step(TOKEN_BATCHES[0])
        result = trainer.verify(TOKEN_BATCHES[2])
        assert result.equal and result.max_relative_difference < 1e-9 and result.first_difference is None
        trainer.step(TOKEN_BATCHES[1])
        model.blocks[1][1] = nn.Sigmoid()
        result = trainer.verify(TOKEN_BATCHES[2])
        assert not result.equal and "loss" in result.first_difference
    assert_same_weights(model, expected)


def test_verify_measures_a_tied_weight_by_the_smaller_scale_of_its_layers(monkeypatch):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Embedding(5, 4), nn.Linear(4, 5)).double()
    nn.init.normal_(model[0].weight, std=1e-3)  # so its gradient is far below that of the head's bias
    model[1].weight = model[0].weight

    def doubled(*args, original=converted_check.eager_step, **kwargs):
        loss, gradients = original(*args, **kwargs)
        return loss, gradients | {"0.weight": 2 * gradients["0.weight"]}

    monkeypatch.setattr(converted_check, "eager_step", doubled)
    with millrace.Trainer(model, sgd(model), loss=F.cross_entropy, parallel=TWO_STAGES) as trainer:
        result = trainer.verify((torch.arange(4), torch.zeros(4, dtype=torch.int64)))
    assert result.max_relative_difference == pytest.approx(0.5)


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"optimizer": list}, "expected an optimizer"),
        ({"lr_scheduler": 3}, "lr_scheduler"),
        ({"optimizer": lambda _: SGD(mlp().parameters())}, "not in the model"),
        ({"parallel": {"worker": 2}}, r'parallel\["worker"\].*workers'),
        ({"parallel": {"workers": "two"}}, r'parallel\["workers"\]'),
        ({"parallel": {"schedule": "1f1bb"}}, "1f1b"),
        ({"train": {"lr": 0.1}}, r'optimizer.*train\["lr"\]'),
        ({"processes": 0}, "processes"),
        ({"callbacks": [3]}, "callback"),
    ],
)
def test_wrong_arguments_are_rejected_at_once(options, text):
    model, options = mlp(), dict(options)
    optimizer = options.pop("optimizer", SGD)(model.parameters())
    with pytest.raises(millrace.Error, match=text):
        millrace.Trainer(model, optimizer, loss=F.cross_entropy, **options)


def test_wrong_batch_leaves_the_trainer_usable():
    model, expected = mlp(), mlp()
    train_eagerly(expected, sgd(expected), F.cross_entropy, POINTS[:2])
    x, y = POINTS[0]
    with millrace.Trainer(model, sgd(model), loss=F.cross_entropy, parallel=TWO_STAGES) as trainer:
        trainer.step(POINTS[0])
        for batch in [(x[:, :3], y), (x, y[:2]), (x[:0], y[:0]), x, (x, y.double())]:
            with pytest.raises(millrace.Error) as raised:
                trainer.step(batch)
            assert raised.value.code == "invalid-argument"
        trainer.step(POINTS[1])
    assert_same_weights(model, expected)
    with pytest.raises(millrace.Error, match="closed"):
        trainer.step(POINTS[0])
