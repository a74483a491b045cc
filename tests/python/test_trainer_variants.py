"""Trainer on batches that need further conversions."""

import os

import pytest
import torch
from torch import nn
from training import (
    LAYOUTS,
    TWO_STAGES,
    TiedModel,
    assert_same_weights,
    assert_steps_match,
    only_with_full,
    token_batch,
    token_loss,
    train_eagerly,
)

import millrace

FORBIDDEN = {"fallback": "error"}
BATCHES = [token_batch(6, length, seed) for seed, length in enumerate([4, 9, 5, 3, 12, 8])]
OPTIONS = {"two-stages": {"parallel": TWO_STAGES}}
if os.environ.get("MILLRACE_FULL") == "1":
    OPTIONS |= {
        name: {"parallel": layout, "live": True} for name, layout in LAYOUTS.items() if name not in OPTIONS
    }
    OPTIONS["processes"] = {"parallel": TWO_STAGES, "processes": 2}
each_layout = pytest.mark.parametrize("options", OPTIONS.values(), ids=OPTIONS)


class ByLength(TiedModel):
    """Long batches send another tensor between the stages."""

    def forward(self, tokens, scale=None):
        x = first = self.embedding(tokens)
        for block in self.blocks:
            x = x + block(x)
        return self.head(self.finish(x, first) if tokens.shape[1] > 6 else x if scale is None else x * scale)

    def finish(self, x, first):
        return x * first.sin()


class ReadsWhenLong(ByLength):
    def finish(self, x, first):
        return x / first.max().item()


class LoopsOverTokens(TiedModel):
    def forward(self, tokens):
        x = self.blocks[0](self.embedding(tokens))
        return self.head(torch.stack([x[:, t] * t for t in range(tokens.shape[1])], 1))


def adam(model):
    return torch.optim.Adam(model.parameters(), lr=0.01)


def trainer_of(model, **options):
    return millrace.Trainer(model, adam(model), loss=token_loss, verbose=False, **options)


def trained(model, batches):
    train_eagerly(model, adam(model), token_loss, batches)
    return model


def test_steps_keep_their_weights_and_plan_across_branches_and_structures():
    model, (tokens, labels) = ByLength(), BATCHES[0]
    batches = [*BATCHES, ({"tokens": tokens, "scale": 2.0}, labels), BATCHES[1]]
    with trainer_of(model, parallel=TWO_STAGES, train=FORBIDDEN, live=True) as trainer:
        seen = set()
        for batch in batches:
            trainer.step(batch)
            seen.add((model.head.weight.data_ptr(), trainer.plan(batch)))
        assert trainer.verify(BATCHES[1])
    ran = millrace.explain(trainer)
    assert len(seen) == 1
    assert (ran.conversions, ran.stages, ran.microbatches, ran.native_share, ran.fallbacks) == (
        3,
        2,
        2,
        1,
        {},
    )
    assert_same_weights(model, trained(ByLength(), batches))


@only_with_full
def test_image_sizes_may_change():
    torch.manual_seed(0)
    model = nn.Sequential(
        nn.Conv2d(2, 4, 3), nn.Tanh(), nn.Conv2d(4, 3, 1), nn.AdaptiveAvgPool2d(1), nn.Flatten()
    )
    batches = [(torch.randn(4, 2, size, size + 1).double(), torch.randint(3, (4,))) for size in (6, 9, 7, 6)]
    assert_steps_match(model.double(), nn.CrossEntropyLoss(), batches, parallel=TWO_STAGES, train=FORBIDDEN)


@each_layout
@pytest.mark.filterwarnings("ignore:millrace.*(in Python|in PyTorch)")
@pytest.mark.parametrize("kind", [ByLength, ReadsWhenLong])
def test_fit_evaluate_and_resume(tmp_path, kind, options):
    model, expected, steps = kind(), trained(kind(), 2 * BATCHES), []
    callbacks = [lambda event: steps.append(event.step) or (event.step == 4 and trainer.stop())]
    with trainer_of(kind(), run_dir=tmp_path / "run", callbacks=callbacks, **options) as trainer:
        assert trainer.fit(BATCHES, epochs=2).steps == 4
    with trainer_of(model, resume=tmp_path / "run", callbacks=callbacks, **options) as trainer:
        trainer.fit(BATCHES, BATCHES, epochs=2)
        loss = trainer.evaluate(BATCHES)["loss"]
    assert steps == list(range(1, 13))
    assert bool(millrace.explain(trainer).fallbacks) == (kind is ReadsWhenLong)
    assert_same_weights(model, expected)
    whole = [torch.cat(parts, 1) for parts in zip(*((expected(x), y) for x, y in BATCHES), strict=True)]
    assert loss == pytest.approx(token_loss(*whole).item(), abs=1e-9)


@each_layout
@only_with_full
def test_a_model_that_loops_over_tokens_goes_over_to_python(options):
    with pytest.warns(UserWarning, match="nearly every batch needs another conversion"):
        assert_steps_match(LoopsOverTokens(), token_loss, BATCHES, adam, **options)


@only_with_full
def test_a_long_loop_over_tokens_is_not_converted_again_in_python(monkeypatch):
    monkeypatch.setattr("millrace._convert.conversion_cache._MANY_OPERATORS", 1)
    with trainer_of(model := LoopsOverTokens(), parallel=TWO_STAGES) as trainer:
        trainer.fit(BATCHES)
    assert millrace.explain(trainer).conversions == 2
    assert_same_weights(model, trained(LoopsOverTokens(), BATCHES))


@only_with_full
def test_a_later_batch_that_does_not_convert_loses_nothing_if_fallback_is_forbidden():
    model = ReadsWhenLong()
    with trainer_of(model, parallel=TWO_STAGES, train=FORBIDDEN) as trainer:
        with pytest.raises(millrace.Error, match=r"cannot convert.*item"):
            trainer.fit(BATCHES)
        trainer.step(BATCHES[2])
    assert_same_weights(model, trained(ReadsWhenLong(), [BATCHES[0], BATCHES[2]]))
