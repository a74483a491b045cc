"""Schedules without a flush, on models with tied weights, against delayed training in plain PyTorch."""

import copy

import pytest
import torch
from architectures import ARCHITECTURES
from training import (
    TiedModel,
    assert_same_weights,
    eager_loss,
    flat,
    only_with_full,
    sgd,
    token_batch,
    token_loss,
    train_eagerly,
)

import millrace

BATCHES = [token_batch(6, 5, seed) for seed in range(24)]  # enough for the steady state to repeat
PIPEDREAM = {"workers": 3, "stages": 3, "schedule": "pipedream", "microbatches": 1, "plan": "equal-layers"}
TWO_BW = PIPEDREAM | {"workers": 2, "stages": 2, "schedule": "pipedream-2bw", "microbatches": 2}
FIRST_STAGE = ("embedding", "blocks.0", "blocks.1")  # of TiedModel under TWO_BW


def adamw(model):
    return torch.optim.AdamW(model.parameters(), lr=0.01, weight_decay=0.1)


def token_microbatch(batch, index, count):
    """The microbatch, and its share of the labels that count."""
    tokens, labels = (each.chunk(count)[index] for each in batch)
    return (tokens, labels), int((labels >= 0).sum()) / int((batch[1] >= 0).sum())


def train_delayed(model, optimizer, loss, batches, delays, extrapolates=False):
    """One epoch in which microbatch i of step t reads a parameter's version max(0, t - delays(name)[i])."""
    stale, versions = copy.deepcopy(model), []
    microbatches = len(delays(next(iter(model.state_dict()))))
    for step, batch in enumerate(batches):
        versions.append(copy.deepcopy(model.state_dict()))
        stale.zero_grad()
        for i in range(microbatches):
            for name, parameter in stale.named_parameters():
                weights, before = (versions[max(0, step - delays(name)[i] - age)][name] for age in (0, 1))
                parameter.data = weights + extrapolates * max(delays(name)) * (weights - before)
            part, share = (batch, 1) if microbatches == 1 else token_microbatch(batch, i, microbatches)
            (share * eager_loss(stale, loss, part)).backward()
        for parameter, used in zip(model.parameters(), stale.parameters(), strict=True):
            parameter.grad = used.grad
        optimizer.step()


def newest_of_two_stages(name):
    """Only the first stage starts a microbatch before the previous step's update."""
    return [1, 0] if name.startswith(FIRST_STAGE) else [0, 0]


def assert_two_epochs_match(model, parallel, delays, **options):
    expected = copy.deepcopy(model)
    optimizer = adamw(expected)
    for _ in range(2):
        train_delayed(expected, optimizer, token_loss, BATCHES, delays, parallel["policy"] == "extrapolate")
    with millrace.Trainer(model, adamw(model), loss=token_loss, parallel=parallel, **options) as trainer:
        trainer.fit(BATCHES, epochs=2)
        tokens, _ = BATCHES[0]
        torch.testing.assert_close(trainer.predict(tokens), expected(tokens).detach())  # reads the copy
    assert_same_weights(model, expected)


def test_2bw_delays_a_tied_model_by_one_step():
    assert_two_epochs_match(TiedModel(), TWO_BW | {"policy": "double_buffer"}, lambda _: [1])


def test_2bw_extrapolates_each_stage_by_its_largest_staleness():
    assert_two_epochs_match(
        TiedModel(), TWO_BW | {"policy": "extrapolate"}, newest_of_two_stages, processes=2
    )


@pytest.mark.parametrize("policy", ["stash", "extrapolate"])
def test_every_use_of_a_tied_weight_is_as_stale_as_its_first_stage(policy):
    model = TiedModel().requires_grad_(False)
    model.embedding.requires_grad_(True)
    assert_two_epochs_match(model, PIPEDREAM | {"policy": policy}, lambda _: [2])


def test_the_checkpoint_of_a_drained_pipeline_resumes_under_a_flush():
    model, resumed, expected = TiedModel(), TiedModel(), TiedModel()
    optimizer = adamw(expected)
    train_delayed(expected, optimizer, token_loss, BATCHES, newest_of_two_stages, extrapolates=True)
    train_eagerly(expected, optimizer, token_loss, BATCHES)
    parallel = TWO_BW | {"policy": "extrapolate"}
    with millrace.Trainer(model, adamw(model), loss=token_loss, parallel=parallel) as trainer:
        trainer.fit(BATCHES)
    options = {"parallel": TWO_BW | {"schedule": "1f1b"}, "resume": trainer.run_dir}
    with millrace.Trainer(resumed, adamw(resumed), loss=token_loss, **options) as trainer:
        trainer.fit(BATCHES, epochs=2)
    assert_same_weights(resumed, expected)


@pytest.mark.parametrize(
    ("parallel", "delay"),
    [(TWO_BW, 1), pytest.param(PIPEDREAM | {"policy": "vertical_sync"}, 2, marks=only_with_full)],
)
def test_gpt2_follows_delayed_pytorch(parallel, delay):
    case, expected = ARCHITECTURES["gpt2"](), ARCHITECTURES["gpt2"]().model
    batches = [case.batch(6, 9, seed) for seed in range(5)]
    initial = flat(expected)
    train_delayed(expected, sgd(expected), None, batches, lambda _: [delay])
    with millrace.Trainer(case.model, sgd(case.model), parallel=parallel) as trainer:
        trainer.fit(batches)
    # The float32 tolerance of the synchronous architectures.
    assert (flat(case.model) - flat(expected)).norm() <= 2e-3 * (flat(expected) - initial).norm()
