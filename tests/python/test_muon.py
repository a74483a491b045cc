"""Muon and lists of optimizers, against torch.optim."""

import contextlib
import copy

import pytest
import torch
from torch import nn
from torch.optim import SGD, AdamW, Muon, lr_scheduler
from training import DATA_PARALLEL, TWO_BY_TWO, TWO_STAGES, assert_same_weights, points

import millrace
from millrace._training.backends.converted_check import WithoutBfloat16

LOSS = nn.functional.cross_entropy
BATCHES = [points(32, seed) for seed in range(4)]
HIDDEN = ("2.weight", "4.weight")  # a tall and a wide matrix


def network():
    torch.manual_seed(0)
    sizes = [(4, 5), (5, 9), (9, 6)]
    hidden = [module for size in sizes for module in (nn.Linear(*size), nn.Tanh())]
    return nn.Sequential(*hidden, nn.Linear(6, 3)).double()


def muon_and_adamw(model, **options):
    named = dict(model.named_parameters())
    hidden = [named.pop(name) for name in HIDDEN]
    return [Muon(hidden, lr=0.02, **options), AdamW(named.values(), lr=0.003, betas=(0.8, 0.9))]


def step_eagerly(model, optimizers, batches, schedulers=(), mode=WithoutBfloat16):
    for inputs, target in batches:
        model.zero_grad()
        LOSS(model(inputs), target).backward()
        with mode():
            for each in (*optimizers, *schedulers):
                each.step()


def step_natively(model, optimizers, batches, **options):
    with millrace.Trainer(model, optimizers, loss=LOSS, **options) as trainer:
        for batch in batches:
            trainer.step(batch)


@pytest.mark.parametrize(
    ("parallel", "options"),
    [
        (TWO_BY_TWO, {}),
        (DATA_PARALLEL, {"adjust_lr_fn": "match_rms_adamw", "nesterov": False, "momentum": 0.8}),
    ],
    ids=["defaults", "options"],
)
def test_follows_pytorch_without_its_rounding(parallel, options):
    def prepared():
        model = network()
        optimizers = muon_and_adamw(model, **options)
        rates = zip(optimizers, (0.5, 0.9), strict=True)
        return model, optimizers, [lr_scheduler.ExponentialLR(each, rate) for each, rate in rates]

    expected, optimizers, schedulers = prepared()
    step_eagerly(expected, optimizers, BATCHES, schedulers)
    model, optimizers, schedulers = prepared()
    step_natively(model, optimizers, BATCHES, lr_scheduler=schedulers, parallel=parallel)
    assert_same_weights(model, expected)


def narrow_network():
    """On random inputs and labels, the gradients of such oblong matrices are well conditioned."""
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(48, 8, bias=False), nn.Tanh(), nn.Linear(8, 48, bias=False))


def test_equals_pytorch_within_bfloat16_rounding():
    initial, expected, model = narrow_network(), narrow_network(), narrow_network()
    batches = [(torch.randn(64, 48), torch.randint(48, (64,))) for _ in range(4)]
    step_eagerly(expected, [Muon(expected.parameters(), lr=0.02)], batches, mode=contextlib.nullcontext)
    step_natively(model, Muon(model.parameters(), lr=0.02), batches, parallel=DATA_PARALLEL)
    for name, before in initial.state_dict().items():
        theirs, ours = expected.state_dict()[name], model.state_dict()[name]
        # Five iterations round three products each, by up to 2^-8.
        assert (ours - theirs).norm() <= 15 * 2**-8 * (theirs - before).norm(), name


def test_state_passes_from_and_to_both_optimizers():
    expected, model = network(), network()
    step_eagerly(expected, muon_and_adamw(expected), BATCHES)
    optimizers = muon_and_adamw(model)[::-1]
    step_eagerly(model, optimizers, BATCHES[:1])
    with millrace.Trainer(model, optimizers, loss=LOSS, parallel=TWO_STAGES) as trainer:
        trainer.step(BATCHES[1])
        verification = trainer.verify(BATCHES[2])
        assert verification, str(verification)
        trainer.step(BATCHES[2])
    assert all(state.keys() == {"momentum_buffer"} for state in optimizers[1].state.values())
    step_eagerly(model, optimizers, BATCHES[3:])
    assert_same_weights(model, expected)


def test_optimizers_of_one_class_act_as_groups():
    def two(model):
        return [SGD(model[:3].parameters(), lr=0.1, momentum=0.9), SGD(model[3:].parameters(), lr=0.02)]

    model = network()
    expected = copy.deepcopy(model)
    step_eagerly(expected, two(expected), BATCHES)
    step_natively(model, two(model), BATCHES, parallel=TWO_STAGES)
    assert_same_weights(model, expected)


@pytest.mark.parametrize(
    "make",
    [
        lambda model: [Muon([model[2].weight]), SGD([model[2].bias])],
        lambda model: muon_and_adamw(model, ns_steps=3),
        lambda model: muon_and_adamw(model, adjust_lr_fn="spectral_unclamped"),
    ],
    ids=["with SGD", "ns_steps", "adjust_lr_fn"],
)
def test_other_settings_use_pytorchs_own_step(make):
    expected, model = network(), network()
    step_eagerly(expected, make(expected), BATCHES, mode=contextlib.nullcontext)
    step_natively(model, make(model), BATCHES, parallel=TWO_STAGES)
    assert_same_weights(model, expected)


def test_sharding_is_rejected():
    model = network()
    with pytest.raises(millrace.Error, match="part of each matrix") as raised:
        step_natively(model, muon_and_adamw(model), BATCHES, parallel=DATA_PARALLEL | {"shard": "zero-1"})
    assert raised.value.key == "parallel.shard"


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (lambda model: [], "at least one"),
        (lambda model: [Muon([model[2].weight]), AdamW(model.parameters())], r"2\.weight is in two"),
    ],
)
def test_bad_optimizers_are_rejected(make, message):
    model = network()
    with pytest.raises(millrace.Error, match=message):
        millrace.Trainer(model, make(model), loss=LOSS)
