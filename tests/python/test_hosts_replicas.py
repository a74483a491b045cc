"""Replicas across worker processes give the script's own results, and move few bytes."""

import json
import random
import re

import pytest
import torch
from hosting import (
    LanguageModel,
    Traffic,
    fleet_of,
    kill_worker,
    remote_sites,
    tokens,
    train_step,
    with_adapters,
)
from parallelizing import assert_same_script
from torch import nn

import millrace
from millrace._parallel.routing.attachment import attachment_of

FOUR = ["localhost"] * 4


@pytest.fixture(scope="module")
def fleet():
    keeper = millrace.parallelize(nn.Linear(1, 1), hosts=FOUR, verbose=False)
    yield fleet_of(keeper)
    millrace.release(keeper)


pytestmark = pytest.mark.usefixtures("fleet")


def assert_same_on_four(script, parallel, **options):
    return assert_same_script(script, parallel, hosts=FOUR, **options)


def adamw(model):
    return torch.optim.AdamW((each for each in model.parameters() if each.requires_grad), 0.01)


@pytest.mark.parametrize(
    ("keys", "layout"),
    [
        ({"replicas": 4}, (1, 4)),
        ({"stages": 2, "replicas": 2}, (2, 2)),
        ({"replicas": [3, 1]}, (2, 3)),
        ({"stages": 3, "replicas": 1, "schedule": "zb-h1"}, (3, 1)),
        ({"replicas": 2, "schedule": "1f1b-interleaved"}, (4, 2)),
        ({"plan": "data-parallel"}, (1, 4)),
    ],
    ids=str,
)
@pytest.mark.parametrize("owner", ["script", "workers"])
def test_the_keys_give_the_layout(keys, layout, owner):
    def script(wrap):
        model = wrap(LanguageModel(blocks=4))
        optimizer = adamw(model)
        yield from (train_step(model, optimizer, tokens(samples)) for samples in (12, 12, 7, 2))
        with torch.no_grad():
            yield from model.eval()(tokens(5))

    train = {"trained_weights": owner, "fallback": "error"}
    (explanation,) = assert_same_on_four(script, keys, train=train)
    assert (explanation.stages, explanation.replicas) == layout
