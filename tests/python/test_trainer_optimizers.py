"""Optimizers that step in Python, schedulers, metrics and early stopping."""

import contextlib

import pytest
import torch
from safetensors.torch import load_file
from torch import nn
from torch.nn import functional as F
from torch.optim.lr_scheduler import ExponentialLR, LambdaLR, MultiStepLR, ReduceLROnPlateau, SequentialLR
from trainer_scripts import (
    BATCHES,
    ONE_WORKER,
    OPTIMIZERS,
    STAGES,
    Stop,
    assert_optimizer_resumes,
    callback,
    stop_at,
    trainer_of,
)
from training import (
    TOKEN_BATCHES,
    TWO_BY_TWO,
    TiedModel,
    assert_same_weights,
    assert_steps_match,
    mlp,
    sgd,
    token_loss,
    train_eagerly,
)

import millrace

CONTRARY = [(x, (y + 1) % 3) for x, y in BATCHES]


@pytest.mark.parametrize("name", OPTIMIZERS)
def test_any_optimizer_follows_pytorch_across_a_resume(name):
    assert_optimizer_resumes(OPTIMIZERS[name], **STAGES)


def test_an_optimizer_in_python_gets_clipped_gradients_of_tied_weights():
    options = {"parallel": TWO_BY_TWO, "train": {"clip_norm": 0.1}}
    assert_steps_match(TiedModel(), token_loss, TOKEN_BATCHES, OPTIMIZERS["adadelta"], **options)


def test_a_sparse_embedding_gets_a_sparse_gradient():
    class Lookup(nn.Embedding):
        def forward(self, tokens):
            return F.embedding(tokens, self.weight, sparse=True)

    def lazy_adam(model):
        return torch.optim.SparseAdam(model.parameters())

    # SparseAdam also moves a row whose gradient is zero, if it was looked up.
    tokens = torch.arange(8).view(4, 2)
    batches = [(tokens, tokens.flip(1)), (tokens, tokens.masked_fill(tokens > 3, -100))]
    for model in (nn.Embedding(11, 11, sparse=True), Lookup(11, 11)):
        with pytest.warns(UserWarning, match="trains in Python.*sparse"):
            assert_steps_match(model.double(), token_loss, batches, lazy_adam, **ONE_WORKER)


def test_an_optimizer_is_rejected_by_name_where_it_cannot_run():
    model = mlp()
    with trainer_of(model, torch.optim.Adagrad(model.parameters()), run_dir="run") as trainer:
        trainer.step(BATCHES[0])
        assert "own step()" in str(trainer.verify(BATCHES[0]))
    for options in ({"resume": "run"}, {"parallel": {"stages": 2, "schedule": "pipedream"}}):
        trainer = trainer_of(model, torch.optim.Adadelta(model.parameters()), **options)
        with trainer, pytest.raises(millrace.Error, match="Adadelta"):
            trainer.fit(BATCHES)


class ByEpoch:
    def __init__(self, optimizer):
        self.optimizer, self.total = optimizer, 0

    def step(self, epoch):
        self.total += epoch
        self.optimizer.param_groups[0]["lr"] = 0.1 / self.total


def warm_up(optimizer):
    parts = [LambdaLR(optimizer, lambda step: step / 4), MultiStepLR(optimizer, [3, 14])]
    return SequentialLR(optimizer, parts, [4])


@pytest.mark.parametrize(
    ("make", "interval", "per_epoch"),
    [
        (warm_up, "step", None),
        (lambda optimizer: ExponentialLR(optimizer, 0.5), "epoch", lambda epoch, loss: ()),
        (ByEpoch, "step", lambda epoch, loss: [epoch]),
        (lambda o: ReduceLROnPlateau(o, patience=1, threshold=0.5), "step", lambda epoch, loss: [loss]),
    ],
    ids=["step", "epoch", "epoch-argument", "plateau"],
)
def test_a_scheduler_follows_pytorch_across_resumes(make, interval, per_epoch):
    expected, (x, y) = mlp(), CONTRARY[0]
    scheduler = make(optimizer := sgd(expected))
    for epoch in range(1, 5):
        train_eagerly(expected, optimizer, F.cross_entropy, BATCHES, None if per_epoch else scheduler)
        if per_epoch:
            scheduler.step(*per_epoch(epoch, F.cross_entropy(expected(x), y).item()))
    for stops in ([stop_at(6)], [callback(on_checkpoint=stop_at(12))], [stop_at(21)], []):
        optimizer = sgd(model := mlp())
        options = {"lr_scheduler": make(optimizer), "lr_interval": interval, "callbacks": stops}
        with (
            contextlib.suppress(Stop),
            trainer_of(model, optimizer, run_dir="run", resume="auto", **options) as trainer,
        ):
            trainer.fit(BATCHES, [(x, y)], epochs=4)
    assert_same_weights(model, expected)


@pytest.mark.parametrize("restores", [False, True])
def test_a_chained_scheduler_resumes_whether_or_not_the_script_restores_it(restores):
    def make():
        optimizer = torch.optim.SGD((model := mlp()).parameters(), 0.1)
        parts = [ExponentialLR(optimizer, 0.9), MultiStepLR(optimizer, [3, 8])]
        return model, optimizer, torch.optim.lr_scheduler.ChainedScheduler(parts)

    expected, optimizer, scheduler = make()
    train_eagerly(expected, optimizer, F.cross_entropy, 2 * BATCHES, scheduler)
    for epochs in (1, 2):
        saved = optimizer.state_dict(), scheduler.state_dict()
        model, optimizer, scheduler = make()
        if restores and epochs == 2:
            optimizer.load_state_dict(saved[0])
            scheduler.load_state_dict(saved[1])
        with trainer_of(model, optimizer, lr_scheduler=scheduler, run_dir="run", resume="auto") as trainer:
            trainer.fit(BATCHES, epochs=epochs)
    assert_same_weights(model, expected)


@pytest.mark.parametrize("stop", [None, 15])
def test_a_restarted_loop_of_fit_calls_with_its_own_scheduler(stop):
    def run(calls, **options):
        scheduler = ExponentialLR(optimizer := sgd(model := mlp()), 0.5)
        with contextlib.suppress(Stop), trainer_of(model, optimizer, **options) as trainer:
            for _ in range(calls):
                trainer.fit(BATCHES)
                scheduler.step()
        return model

    run(3, run_dir="run", callbacks=[stop_at(stop)])
    with pytest.warns(match="nothing to train"):
        assert_same_weights(run(5, resume="run"), run(5))


@pytest.mark.parametrize(("initial", "resumed"), [(0.1, 0.001), (0.2, 0.2)])
def test_a_resume_restores_settings_unless_the_script_has_new_ones(initial, resumed):
    model, events = mlp(), []
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    with trainer_of(model, optimizer, run_dir="run") as trainer:
        trainer.fit(BATCHES)
        optimizer.param_groups[0]["lr"] = 0.001
    optimizer = torch.optim.SGD(model.parameters(), initial)
    with trainer_of(model, optimizer, resume="run", callbacks=[events.append]) as trainer:
        assert (trainer.global_step, trainer.epoch) == (6, 1)
        trainer.fit(BATCHES, epochs=2)
    assert [event.lr for event in events] == pytest.approx([resumed] * 6)


class Count:
    def reset(self):
        self.targets = 0

    def update(self, output, target):
        self.targets += target.numel()

    def compute(self):
        return torch.tensor(self.targets)


def test_metrics_see_all_batches_padded_to_one_length():
    with trainer_of(TiedModel(), loss=token_loss, **STAGES) as trainer:
        result = trainer.evaluate(iter(TOKEN_BATCHES), metrics={"again": token_loss, "count": Count()})
    assert result["again"] == pytest.approx(result["loss"], abs=1e-12)
    assert result["count"] == sum(labels.numel() for _, labels in TOKEN_BATCHES)


def test_early_stopping_keeps_the_best_checkpoint_across_resumes():
    scores, expected = [1, 3, 2, 3, 9, 9], mlp()
    train_eagerly(expected, sgd(expected), F.cross_entropy, BATCHES * 2)
    metrics = {"score": lambda outputs, targets: scores[trainer.epoch - 1]}
    for stop in (20, None, None):
        trainer = trainer_of(mlp(), run_dir="run", resume="auto", callbacks=[stop_at(stop)])
        with contextlib.suppress(Stop), trainer:
            trainer.fit(
                BATCHES,
                CONTRARY,
                epochs=6,
                metrics=metrics,
                monitor="score",
                mode="max",
                patience=2,
                keep_best=True,
            )
    assert (trainer.epoch, trainer.best.epoch, trainer.best.score) == (4, 2, 3)
    torch.testing.assert_close(load_file("run/best/model.safetensors"), dict(expected.state_dict()))
    with trainer_of(mlp(), resume="run/best") as trainer:
        trainer.plan(BATCHES[0])
        torch.testing.assert_close(trainer.state_dict(), expected.state_dict())


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"patience": 1}, "needs test_data"),
        ({"monitor": "f1"}, "monitor must be"),
        ({"monitor": "f1", "metrics": {"f1": max}}, "needs mode"),
        ({"metrics": {"f1": 3}}, "function"),
    ],
)
def test_wrong_arguments_of_fit_are_rejected(options, text):
    with trainer_of(mlp()) as trainer, pytest.raises(millrace.Error, match=text):
        trainer.fit(BATCHES, **options)
