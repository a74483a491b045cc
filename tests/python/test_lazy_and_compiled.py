"""Lazy and compiled modules, under both interfaces."""

import pytest
import torch
from parallelizing import STAGES, STRICT, assert_ran_on, assert_same_script, descend, mlp, randn
from safetensors.torch import load_file
from torch import nn
from torch.nn import functional

import millrace
from millrace._convert.module import lazy


@pytest.fixture(autouse=True)
def keep_checks_of_distributions():
    """``torch.compile`` turns them off for the whole process."""
    yield
    torch.distributions.Distribution.set_default_validate_args(True)


def lazy_mlp():
    return nn.Sequential(nn.LazyLinear(6), nn.Tanh(), nn.LazyLinear(3)).double()


def compiled_in_place():
    model = mlp()
    model.compile(backend="eager")
    model[0].compile(backend="eager")
    return model


MODELS = {
    "lazy": lazy_mlp,
    "root": lambda: torch.compile(mlp(), backend="eager"),
    "inside": lambda: mlp(torch.compile(nn.Linear(6, 6), backend="eager")),
    "in place": compiled_in_place,
}


@pytest.mark.parametrize("name", MODELS)
def test_parallelize(name):
    def script(wrap):
        batches, model = randn(2, 8, 4), wrap(MODELS[name]())
        for batch in batches:
            yield descend(model, model(batch).square().mean())

    (explanation,) = assert_same_script(script)
    assert_ran_on(explanation, STAGES)
    assert explanation.conversions == 1


@pytest.mark.parametrize("name", MODELS)
def test_trainer(name):
    inputs, target = randn(8, 4), randn(8, 3)
    torch.manual_seed(1)
    expected = MODELS[name]()
    descend(expected, functional.mse_loss(expected(inputs), target))
    torch.manual_seed(1)
    model = MODELS[name]()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
    with millrace.Trainer(
        model, optimizer, loss=functional.mse_loss, parallel=STAGES, train=STRICT
    ) as trainer:
        trainer.step((inputs, target))
        torch.testing.assert_close(trainer.state_dict(), expected.state_dict())
        trainer.export_weights("exported")
    exported = load_file("exported/model-00001-of-00001.safetensors")
    assert exported.keys() == {key.replace("_orig_mod.", "") for key in model.state_dict()}


def test_initializing_draws_as_pytorch_and_updates_no_buffer():
    def make():
        torch.manual_seed(1)
        first = [nn.ReLU(inplace=True), nn.BatchNorm1d(4), nn.LazyLinear(5), nn.LazyBatchNorm1d()]
        return nn.Sequential(*first, nn.Dropout(), nn.LazyLinear(2))

    inputs, expected = torch.randn(6, 4), make()
    expected(inputs.clone())
    model = make()
    lazy.initialize(model, model.forward, (inputs,), {})
    assert repr(model) == repr(expected) and inputs.min() < 0
    model(inputs)
    torch.testing.assert_close(model.state_dict(), expected.state_dict(), rtol=0, atol=0)


def test_a_lazy_model_resumes_live():
    states = []
    for _ in range(2):
        model = lazy_mlp()
        options = {"loss": functional.mse_loss, "live": True, "run_dir": "run", "resume": "auto"}
        with millrace.Trainer(
            model, torch.optim.SGD(model.parameters()), parallel=STAGES, **options
        ) as trainer:
            if states:
                torch.testing.assert_close(model.state_dict(), states[0])
            trainer.step((randn(8, 4), randn(8, 3)))
        states.append(model.state_dict())
    assert trainer.global_step == 2
