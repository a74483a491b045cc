"""Every kind of change, optimizer and failure on stages, replicas and processes."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from trainer_scripts import (
    CHANGES,
    OPTIMIZERS,
    PLACEMENTS,
    assert_callbacks_use_the_trainer,
    assert_failures_lose_nothing,
    assert_optimizer_resumes,
    assert_script_matches,
)


@pytest.fixture(params=PLACEMENTS)
def placement(request):
    return PLACEMENTS[request.param]


@pytest.mark.parametrize("loop", ["step", "fit"])
@pytest.mark.parametrize("change", CHANGES)
def test_change(change, loop, placement):
    assert_script_matches(change, loop, **placement)


@pytest.mark.parametrize("name", OPTIMIZERS)
def test_optimizer(name, placement):
    assert_optimizer_resumes(OPTIMIZERS[name], **placement)


@pytest.mark.parametrize(
    "name", ["Adafactor", "Adagrad", "Adamax", "ASGD", "NAdam", "RAdam", "RMSprop", "Rprop"]
)
def test_pytorch_class(name):
    assert_optimizer_resumes(lambda model: getattr(torch.optim, name)(model.parameters()), live=True)


@pytest.mark.parametrize("live", [False, True])
@pytest.mark.parametrize("check", [assert_callbacks_use_the_trainer, assert_failures_lose_nothing])
def test_calls(check, live, placement):
    check(live=live, **placement)


SCRIPT = """
import trainer_scripts as scripts

for change in scripts.CHANGES:
    scripts.assert_script_matches(change, "step", live=True, **scripts.STAGES)
scripts.assert_optimizer_resumes(scripts.OPTIMIZERS["adadelta"], **scripts.REPLICAS)
scripts.assert_failures_lose_nothing(live=True, **scripts.STAGES)
with scripts.trainer_of(scripts.mlp(), live=True, **scripts.STAGES) as trainer:
    options = {"metrics": {"flat": lambda outputs, targets: 0}, "monitor": "flat", "mode": "min"}
    trainer.fit(scripts.BATCHES, scripts.BATCHES, epochs=5, patience=1, keep_best=True, **options)
    assert trainer.epoch == 2
    assert trainer.fit(scripts.BATCHES).steps == 6
"""


def test_under_torchrun():
    Path("script.py").write_text(SCRIPT)
    launcher = ["-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1", "--nproc-per-node=2"]
    environment = os.environ | {"PYTHONPATH": str(Path(__file__).parent)}
    subprocess.run([sys.executable, *launcher, "script.py"], env=environment, timeout=300, check=True)
