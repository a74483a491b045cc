"""Trainer on models that do not convert whole."""

import collections
import copy
import os
import random
import signal
import subprocess
import warnings
from types import SimpleNamespace

import numpy
import pytest
import torch
from safetensors.torch import load_file
from torch import nn
from torch.nn.functional import cross_entropy
from training import (
    TWO_STAGES,
    assert_same_weights,
    assert_steps_match,
    mlp,
    only_with_full,
    points,
    sgd,
    train_eagerly,
)

import millrace

pytestmark = pytest.mark.filterwarnings("ignore:millrace.*(in Python|in PyTorch)")
BATCHES = [points(size, seed) for seed, size in enumerate([8, 6, 8, 5])]


class Branching(nn.Module):
    """Reads a value, and skips a layer for some batches."""

    def __init__(self):
        super().__init__()
        self.body, self.extra = mlp(), nn.Linear(3, 3).double()
        self.register_buffer("calls", torch.tensor(0))

    def forward(self, x):
        self.calls += self.training
        y = self.body(x)
        return self.extra(y) if x[0, 0].item() > 0 else y


class Drawing(Branching):
    def forward(self, x):
        return nn.functional.dropout(
            super().forward(x * (random.random() + numpy.random.rand())), 0.2, self.training
        )


def adamw(model):
    return torch.optim.AdamW(model.parameters(), lr=0.01)


def decay(optimizer):
    return torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)


def batch_wide_loss(output, target):
    return cross_entropy(output - output.mean(0), target)


def trainer_of(model, make_optimizer=adamw, **options):
    defaults = {"loss": cross_entropy, "parallel": TWO_STAGES, "verbose": False}
    return millrace.Trainer(model, make_optimizer(model), **defaults | options)


def test_steps_equal_pytorch_and_the_fallback_is_reported_once():
    with pytest.warns(UserWarning, match=r"Branching trains in Python.*item") as caught:
        assert_steps_match(
            Branching(), cross_entropy, BATCHES, adamw, decay, parallel=TWO_STAGES, train={"clip_norm": 0.1}
        )
    assert sum("in Python" in str(each.message) for each in caught) == 1


def test_a_batch_wide_loss_runs_after_a_pipeline():
    model, expected = mlp(), mlp()
    losses = train_eagerly(expected, adamw(expected), batch_wide_loss, BATCHES)
    with trainer_of(model, loss=batch_wide_loss) as trainer:
        assert len(trainer.plan(BATCHES[0]).stages) == 2
        assert trainer.verify(BATCHES[0])
        assert [trainer.step(batch) for batch in BATCHES] == pytest.approx(losses, abs=1e-9)
        ran = millrace.explain(model)
    assert (ran.stages, ran.microbatches, ran.calls, ran.native_share) == (2, 2, 4, 1)
    assert "divides the batch" in ran.fallbacks[""]
    assert_same_weights(model, expected)


def test_a_batch_may_be_any_object():
    class OnGraphs(Branching):
        def forward(self, graph):
            graph.x.mul_(2)  # which a trial must not repeat
            return self.body(graph.x.index_add(0, graph.edge_index[0], graph.x[graph.edge_index[1]]))

    def batches():
        return [(SimpleNamespace(x=x.clone(), edge_index=torch.stack([y, y + 1])), y) for x, y in BATCHES]

    model, expected = OnGraphs(), OnGraphs()
    train_eagerly(expected, adamw(expected), cross_entropy, batches())
    with trainer_of(model) as trainer:
        assert trainer.fit(batches()).samples == 27
    assert_same_weights(model, expected)


def test_trials_do_not_repeat_writes_into_parameters():
    class Momentum(Branching):
        def forward(self, x):
            self.extra.weight.data.mul_(0.5)
            return super().forward(x)

    assert_steps_match(Momentum(), cross_entropy, BATCHES, parallel=TWO_STAGES)


def test_fit_evaluates_and_writes_the_run_folder(tmp_path):
    model, expected, events = Branching(), Branching(), []
    for each in (model, expected):
        each.body[0].requires_grad_(False)
    losses = train_eagerly(expected, adamw(expected), cross_entropy, 2 * BATCHES)
    test = copy.deepcopy(BATCHES[:2])
    test[0][1][:5] = -100
    outputs, targets = torch.cat([expected.eval()(x) for x, _ in test]), torch.cat([y for _, y in test])
    with trainer_of(model, run_dir=tmp_path / "run", callbacks=[events.append]) as trainer:
        metrics = {"sum": lambda outputs, targets: outputs.sum()}
        trainer.fit(BATCHES, test, epochs=2, keep_best=True, metrics=metrics)
        assert trainer.evaluate(test, metrics=metrics) == pytest.approx(
            {
                "loss": cross_entropy(outputs, targets).item(),
                "accuracy": (outputs.argmax(1) == targets).sum().item() / 9,
                "sum": outputs.sum().item(),
            }
        )
        torch.testing.assert_close(trainer.predict(test[0][0]), outputs[:8])
        torch.testing.assert_close(trainer.state_dict(), expected.state_dict())
        trainer.export_weights(tmp_path / "shards")
    assert [event.loss for event in events] == pytest.approx(losses, abs=1e-9)
    subprocess.run(
        ["millrace", "export", tmp_path / "run", "--out", tmp_path / "w.safetensors"], check=True, timeout=60
    )
    for file in (tmp_path / "w.safetensors", next(tmp_path.glob("shards/*.safetensors"))):
        torch.testing.assert_close(load_file(file), dict(expected.state_dict()))
    assert load_file(tmp_path / "run/best/model.safetensors").keys() == expected.state_dict().keys()
    assert "x[0, 0].item()" in " ".join((tmp_path / "run/report.html").read_text().split())


@pytest.mark.parametrize(
    "dtype", [torch.bfloat16] + [torch.float64] * (os.environ.get("MILLRACE_FULL") == "1")
)
def test_an_interrupted_run_resumes_exactly(tmp_path, dtype):
    def run(**options):
        model = Drawing().to(dtype)
        with trainer_of(model, train={"warmup_steps": 7}, **options) as trainer:
            x, y = points(32)
            trainer.fit(torch.utils.data.TensorDataset(x.to(dtype), y), epochs=2, batch_size=8)
        return model

    with pytest.raises(KeyboardInterrupt):
        run(
            run_dir=tmp_path / "run",
            callbacks=[lambda event: event.step == 5 and os.kill(os.getpid(), signal.SIGINT)],
        )
    assert_same_weights(run(resume=tmp_path / "run"), run(), tolerance=0)


@only_with_full
def test_a_checkpoint_of_a_whole_conversion_resumes_in_python(tmp_path):
    model, expected = mlp(), mlp()
    train_eagerly(expected, adamw(expected), batch_wide_loss, 2 * BATCHES)
    with trainer_of(
        mlp(), loss=batch_wide_loss, parallel={"workers": 1}, run_dir=tmp_path / "run"
    ) as trainer:
        trainer.fit(BATCHES)
    with (
        pytest.raises(millrace.Error, match="optimizer = adamw"),
        trainer_of(mlp(), sgd, loss=batch_wide_loss, resume=tmp_path / "run") as trainer,
    ):
        trainer.fit(BATCHES, epochs=2)
    with trainer_of(model, loss=batch_wide_loss, resume=tmp_path / "run") as trainer:
        trainer.fit(BATCHES, epochs=2)
    assert_same_weights(model, expected)


@only_with_full
def test_trials_keep_the_conversions_of_nested_blocks():
    with trainer_of(nn.Sequential(Branching())) as trainer:
        assert len(trainer.plan(BATCHES[0]).stages) == 2
        conversions = millrace.explain(trainer).conversions
        trainer.step(BATCHES[0])
        assert millrace.explain(trainer).conversions == conversions


@only_with_full
def test_verify_leaves_out_dropout_and_changes_nothing():
    model = Drawing()
    with trainer_of(model) as trainer:
        result = trainer.verify(BATCHES[0])
    assert result
    assert "not covered: dropout" in str(result)
    assert model.training
    assert_same_weights(model, Drawing(), tolerance=0)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"parallel": {"stages": 2, "schedule": "pipedream"}}, "schedule = 'pipedream' needs a model that"),
        ({"parallel": {"replicas": 2, "shard": "zero-1"}}, "shard = 'zero-1' needs a model that"),
        ({"parallel": {"replicas": 2, "rule": "easgd"}}, "rule = 'easgd' needs a model that"),
        ({"train": {"fallback": "error"}}, ""),
    ],
)
def test_what_needs_a_whole_conversion_says_so(options, message):
    with trainer_of(Branching(), **options) as trainer:
        with pytest.raises(millrace.Error, match=f"cannot convert.*item.*{message}"):
            trainer.fit(BATCHES)
        assert trainer.global_step == 0


def test_a_bad_batch_is_an_error_and_changes_nothing():
    model, expected, (x, y) = Branching(), Branching(), BATCHES[0]
    train_eagerly(expected, adamw(expected), cross_entropy, BATCHES[:2])
    with trainer_of(model) as trainer:
        for batch in BATCHES[:2]:
            for bad in [(x[:, :3], y), (x, y + 3), x, (x[:0], y[:0])]:
                with warnings.catch_warnings(), pytest.raises(millrace.Error) as caught:
                    warnings.simplefilter("error")
                    trainer.step(bad)
                assert caught.value.code == "invalid-argument"
            trainer.step(batch)
        with pytest.raises(millrace.Error, match="diverged"):
            trainer.step((x * torch.nan, y))
        assert trainer.global_step == 2
    assert_same_weights(model, expected)


@only_with_full
def test_only_evaluation_falls_back_if_only_it_does_not_convert():
    class Postprocessing(Branching):
        def forward(self, x):
            return self.body(x) if self.training else self.body(x) * x.max().item()

    model, (x, y) = Postprocessing(), BATCHES[0]
    with trainer_of(model) as trainer:
        trainer.fit(BATCHES, BATCHES)
        output, loss = trainer.predict(x), trainer.evaluate([(x, y)])["loss"]
    assert millrace.explain(trainer).native_share == 1
    torch.testing.assert_close(output, model.eval()(x))
    assert loss == pytest.approx(cross_entropy(output, y).item())


def test_lists_of_samples_and_state_that_a_resumed_run_would_lose(tmp_path):
    class Listing(Branching):
        def forward(self, x):
            self.seen += 1
            return [{"scores": row} for row in super().forward(x)]

    def loss(output, target):
        return cross_entropy(torch.stack([each["scores"] for each in output]), target)

    model = Listing()
    model.seen = 0
    with trainer_of(model, loss=loss, run_dir=tmp_path / "run") as trainer:
        with pytest.warns(UserWarning, match=r"model\.seen changes"):
            trainer.fit([(x.abs(), y) for x, y in BATCHES[:1]])
        assert trainer.evaluate(BATCHES, metrics={"count": lambda found, _: len(found)})["count"] == 27
    with (
        pytest.raises(millrace.Error, match="add its groups"),
        trainer_of(model, lambda m: adamw(m.body), loss=loss, resume=tmp_path / "run") as trainer,
    ):
        trainer.step(BATCHES[0])


def test_a_model_that_returns_its_losses_only_in_training_mode_is_evaluated():
    class Fields(collections.UserDict):
        x = property(lambda self: self["x"])

    class Detecting(Branching):
        def forward(self, inputs, y):
            scores = self.dropout(super().forward(inputs.x))
            return {"classes": cross_entropy(scores, y)} if self.training else list(scores)

    model, (x, y) = Detecting(), BATCHES[0]
    model.dropout, batch = torch.nn.Dropout(), ((Fields(x=x), y), y)
    with millrace.Trainer(model, adamw(model), loss=lambda losses, _: sum(losses.values())) as trainer:
        with pytest.warns(UserWarning, match="training mode"):
            found = trainer.evaluate([batch], metrics={"rows": lambda outputs, _: len(outputs)})
        assert model.dropout.training
    expected = cross_entropy(torch.stack(model.eval()(*batch[0])), y)
    assert (found["loss"], found["rows"]) == (pytest.approx(expected.item()), len(x))
