"""Runs a script with and without the line that parallelizes its models."""

import subprocess

import torch
from torch import nn
from torchrun import torchrun

import millrace

STAGES, REPLICAS = {"stages": 2}, {"replicas": 2}
LAYOUTS = {"stages": STAGES, "replicas": REPLICAS, "open": None}
STRICT = {"fallback": "error"}


def randn(*shape):
    return torch.randn(*shape, dtype=torch.float64)


def mlp(*middle, inputs=4, outputs=3):
    return nn.Sequential(nn.Linear(inputs, 6), *middle, nn.Tanh(), nn.Linear(6, outputs)).double()


class Net(nn.Module):
    """Three layers, and any function of the module and its arguments as `forward`."""

    def __init__(self, function, **attributes):
        super().__init__()
        self.a, self.b, self.c = nn.Linear(4, 6), nn.Linear(6, 3), nn.Linear(6, 3)
        self.function = function
        for name, value in attributes.items():
            setattr(self, name, value)
        self.double()

    def forward(self, *args, **kwargs):
        return self.function(self, *args, **kwargs)


def state_of(model):
    return dict(model.state_dict()), {name: p.grad for name, p in model.named_parameters()}


def assert_same_script(script, parallel=STAGES, train=STRICT, tolerance=1e-9, **options):
    """`script(wrap)` yields tensors. Compares those, and the wrapped models; returns their explanations."""
    results = []
    for is_parallel in (False, True):
        models = []

        def wrap(model, is_parallel=is_parallel, models=models):
            models.append(model)
            if is_parallel:
                assert millrace.parallelize(model, parallel=parallel, train=train, **options) is model
            return model

        torch.manual_seed(0)
        values = [value.detach().clone() if torch.is_tensor(value) else value for value in script(wrap)]
        results.append((values, [state_of(model) for model in models]))
    assert results[0][0]
    torch.testing.assert_close(results[1], results[0], atol=tolerance, rtol=tolerance, equal_nan=True)
    explanations = [millrace.explain(model) for model in models]
    for model in models:
        millrace.release(model)
    return explanations


def assert_ran_on(explanation, parallel):
    assert explanation.native_share == 1
    if parallel == STAGES:
        assert explanation.stages == 2 and explanation.microbatches >= 2
    elif parallel == REPLICAS:
        assert (explanation.stages, explanation.replicas) == (1, 2)


def descend(model, loss):
    model.zero_grad()
    loss.backward()
    with torch.no_grad():
        for parameter in model.parameters():
            if parameter.grad is not None:
                parameter -= 0.05 * parameter.grad
    return loss


def under_torchrun(script):
    """What two processes print."""
    command = [*torchrun(), "--nproc-per-node=2", "--rdzv-backend=c10d"]
    command += ["--rdzv-endpoint=127.0.0.1:0", "--local-addr=127.0.0.1", script]
    result = subprocess.run(command, capture_output=True, text=True, timeout=400)
    assert result.returncode == 0, result.stderr
    return result.stdout
