"""Scenarios of gpu_scripts.py: models whose code depends on their device."""

import copy

import pytest
import simulated_gpus
import torch
from gpu_comparing import (
    ONE_WORKER,
    QUICK,
    QUIET,
    SLOW,
    WORKER,
    classes,
    classifier,
    compare,
    language,
    language_model,
    scenario,
    train,
)
from simulated_gpus import GPUS, take_counts
from torch import nn
from torch.nn import functional as F

import millrace


class Scales(nn.Module):
    """Computes something else where `is_gpu` holds."""

    def __init__(self, is_gpu):
        super().__init__()
        self.is_gpu, self.linear = is_gpu, nn.Linear(16, 16)

    def forward(self, x):
        return self.linear(x * 4 if self.is_gpu(x) else x)


DEVICE_READS = [
    lambda x: x.is_cuda,
    lambda x: not x.is_cpu,
    lambda x: x.device.type == "cuda",
    lambda x: x.get_device() >= 0,
    lambda x: x.type() == "torch.cuda.FloatTensor",
    lambda x: torch.cuda.get_device_capability(x.device) == (8, 6),
]


@scenario(QUICK)
def branches_for_a_gpu():
    assert compare(classifier(*map(Scales, DEVICE_READS)), classes, inputs="cpu")[2].native_share == 1
    model = classifier(Scales(DEVICE_READS[0])).cuda()
    assert compare(model, classes, **ONE_WORKER)[2].native_share == 1


@scenario(QUICK)
def branch_for_a_gpu_under_trainer():
    batch = torch.randn(8, 16), torch.arange(8)
    model = classifier(Scales(DEVICE_READS[0]))
    expected = F.cross_entropy(copy.deepcopy(model).cuda()(batch[0].cuda()).cpu(), batch[1]).item()
    options = {"loss": F.cross_entropy, "train": {"device": "cuda", "fallback": "error"}}
    with millrace.Trainer(
        model, torch.optim.SGD(model.parameters()), **options, **ONE_WORKER, **QUIET
    ) as trainer:
        assert trainer.step(batch) == pytest.approx(expected, rel=1e-5)


@scenario(QUICK)
def hidden_branch_is_found_on_the_gpus():
    """No attribute of a tensor is read. The second model draws random numbers too."""
    for more in ([], [nn.Dropout(1e-9)]):
        model = classifier(Scales(lambda x: isinstance(x, torch.cuda.FloatTensor)), *more)
        assert "on the model's device" in str(compare(model, classes)[2])


@scenario(QUICK)
def dropout_is_compared_on_the_gpus():
    model = language_model(attention_dropout=0.1)
    model.model.norm = nn.Sequential(nn.Dropout(0.1), model.model.norm)
    train(
        millrace.parallelize(model, devices="all", train={"fallback": "error"}, **QUIET),
        language()("cpu"),
        steps=1,
    )
    millrace.release(model)


@scenario(QUICK)
def kernel_for_a_gpu_is_replaced_with_a_note():
    schema = "(Tensor x) -> Tensor"
    kernel = torch.library.custom_op(
        "gpu_branches::copy", torch.clone, mutates_args=(), device_types="cuda", schema=schema
    )
    kernel.register_fake(torch.empty_like)
    kernel.register_autograd(lambda _, gradient: gradient)

    class Fused(nn.Module):
        def forward(self, x):
            return kernel(x) if x.is_cuda else x

    plan = compare(classifier(Fused()), classes)[2]
    assert plan.native_share == 1 and "run its code for cpu" in str(plan), plan


@scenario(QUICK)
def cudnn_flags_in_a_model():
    class Flagged(nn.Linear):
        def forward(self, x):
            with torch.backends.cudnn.flags(enabled=False):
                return super().forward(x)

    assert compare(classifier(Flagged(16, 16)).cuda(), classes, **ONE_WORKER)[2].native_share == 1


class ByCapability(nn.Linear):
    """Avoids an operator on older GPUs, as Transformers does."""

    def forward(self, x):
        is_new = torch.cuda.get_device_capability(self.weight.device) >= (8, 0)
        return super().forward(x.tanh() if is_new else 2 * (2 * x).sigmoid() - 1)


@scenario(SLOW, SIMULATED_GPU_CAPABILITY="86,75")
def each_layer_sees_its_own_gpu():
    for options in ({"devices": "all"}, WORKER):
        model = nn.Sequential(*(nn.Sequential(ByCapability(16, 16)) for _ in range(6)))
        train(millrace.parallelize(model, **options, **QUIET), classes("cuda"), steps=2)
        for _ in range(2):  # the first call converts
            take_counts()
            model(torch.randn(8, 16))
        operators = {(device, details[0]) for _, device, _, details in simulated_gpus.take_events()}
        assert {each for each in operators if each[1] in ("aten::tanh", "aten::sigmoid")} == {
            (GPUS[0], "aten::tanh"),
            (GPUS[1], "aten::sigmoid"),
        }
        millrace.release(model)
