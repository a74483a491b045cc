"""The switches of the C++ graph passes reach each way of training, past the caches."""

import os
from pathlib import Path

import commanding
import pytest
import torch
from parallelizing import STRICT, mlp, randn

import millrace
from millrace._convert.passes import pipeline

pytestmark = pytest.mark.usefixtures("isolated")

RUN = """
model = {name = "mlp", depth = 2, width = 4}
data = {name = "synthetic", samples = 16}
train = {batch = 8, max_steps = 1}
parallel = {workers = 2, stages = 2}
"""


def cached(pattern):
    return len(list(Path(os.environ["MILLRACE_CACHE"]).glob(pattern)))


def with_program():
    Path("run.toml").write_text(RUN)
    return commanding.millrace("train run.toml --processes 2").stderr


def with_trainer():
    model = mlp()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with millrace.Trainer(model, optimizer, loss=torch.nn.MSELoss(), parallel={"workers": 1}) as trainer:
        trainer.step((randn(4, 4), randn(4, 3)))
    return ""


def with_parallelize():
    model = millrace.parallelize(mlp(), parallel={"workers": 1}, train=STRICT)
    model(randn(4, 4)).sum().backward()
    millrace.release(model)
    return ""


@pytest.mark.parametrize("train", [with_program, with_trainer, with_parallelize])
def test_a_pass_is_dumped_unless_it_is_disabled(train, monkeypatch, capfd):
    monkeypatch.setenv("MILLRACE_DUMP_PASSES", "fuse_accumulation,accumulate_gradients")
    assert "=== after fuse_accumulation: layer" in train() + capfd.readouterr().err
    profiles, conversions = cached("profile*"), cached("conversions/*")
    monkeypatch.setenv("MILLRACE_DISABLE_PASSES", "fuse_accumulation")
    dump = train() + capfd.readouterr().err
    assert "=== after accumulate_gradients: layer" in dump and "fuse_accumulation" not in dump
    assert (cached("profile*"), cached("conversions/*")) == (2 * profiles, 2 * conversions)
    assert conversions > 0 or train is with_program
    assert profiles > 0 or train is with_parallelize


def test_a_wrong_name_is_rejected_with_the_list_of_passes(monkeypatch):
    listed = commanding.millrace("list passes").stdout.splitlines()
    optional = ", ".join(line.split()[0] for line in listed if "optional" in line)
    monkeypatch.setenv("MILLRACE_DISABLE_PASSES", "fuse_acumulation")
    with pytest.raises(millrace.Error, match=f"did you mean `fuse_accumulation`.*{optional}"):
        pipeline.switches()
    Path("run.toml").write_text(RUN)
    assert optional in commanding.millrace("train run.toml --dry-run", status=2).stderr
