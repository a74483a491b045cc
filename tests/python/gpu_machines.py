"""Scenarios of gpu_scripts.py: GPUs of workers, and unequal, unfit or faulty ones."""

import copy
import os
import warnings

import pytest
import torch
from gpu_branches import DEVICE_READS, Scales
from gpu_comparing import (
    FLASH,
    ONE_WORKER,
    QUICK,
    QUIET,
    ROWS,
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
from hosting import cluster_of
from simulated_gpus import GPUS, take_counts
from torch import nn
from torch.nn import functional as F
from torch.testing import assert_close

import millrace
from millrace import _native


@scenario(QUICK)
def worker_with_a_gpu():
    keeper = millrace.parallelize(nn.Linear(1, 1), **WORKER, **QUIET)
    assert compare(classifier(Scales(DEVICE_READS[0])), classes, **WORKER)[2].native_share == 1
    hidden = classifier(Scales(lambda x: x.is_cuda and "cuda" in str(x.untyped_storage().device)))
    compare(hidden, classes, **WORKER)
    model = language_model(num_hidden_layers=3, use_cache=False)
    found, expected, plan = compare(model, language(masked=True), autocast=True, **WORKER)
    assert plan.stages == 3 and found[FLASH] == 3 * plan.microbatches, (plan, found)
    assert found["host_waits"] <= expected["host_waits"] + 2 * 4 * plan.microbatches, (found, expected)
    millrace.release(keeper)


@scenario(SLOW)
def worker_follows_the_tf32_setting():
    model = millrace.parallelize(classifier(), **WORKER, **QUIET)
    (link,), commands = cluster_of(model).links, []
    close_batch = link._close_batch
    link._close_batch = lambda *args: commands.extend(link._commands) or close_batch(*args)
    torch.backends.cuda.matmul.allow_tf32 = True
    train(model, classes("cuda"), steps=2)
    assert [each["mode"] for each in commands if each["do"] == "precision"] == [_native.float32_mode()]
    millrace.release(model)


@scenario(SLOW)
def gpus_are_measured_in_each_dtype():
    del os.environ["MILLRACE_TEST_FIXED_COSTS"]
    model = millrace.parallelize(classifier(), **WORKER, **QUIET)
    for device in cluster_of(model).devices:
        speeds = {device.speed_in(dtype) for dtype in (torch.float32, torch.bfloat16, torch.float16)}
        assert len(speeds) == 3 and min(speeds) > 0 and device.capability == (8, 6)
    millrace.release(model)


@scenario(SLOW)
def layers_follow_the_speed_in_the_models_dtype():
    keeper = millrace.parallelize(nn.Linear(1, 1), devices="all", **QUIET)
    first, second = millrace._parallel.attachment_of(keeper).runtime.workers.placement.cluster.devices
    second.half_flops_per_s[torch.bfloat16] = 8 * first.speed_in(torch.bfloat16)
    counts = []
    for dtype in (torch.float32, torch.bfloat16):
        model = nn.Sequential(*(nn.Sequential(nn.Linear(256, 256), nn.Tanh()) for _ in range(16))).to(dtype)
        millrace.parallelize(model, devices="all", **QUIET)
        counts.append(sum(each[0].weight.device == second.device for each in model))
        millrace.release(model)
    assert counts[0] <= 9 and counts[1] >= 13, counts


def devices_in_use(message, **options):
    with warnings.catch_warnings(record=True) as said:
        warnings.simplefilter("always")
        model = millrace.parallelize(classifier(), **options, **QUIET)
    assert any(message in str(each.message) for each in said), [str(each.message) for each in said]
    train(model, classes("cpu"), steps=1)
    devices = cluster_of(model).devices
    millrace.release(model)
    return [str(device.torch_device) for device in devices]


@scenario(QUICK, SIMULATED_GPUS="3", SIMULATED_GPU_CAPABILITY="86,61,86", SIMULATED_GPU_MIB="8192,8192,200")
def unfit_gpus_are_skipped():
    assert devices_in_use("cuda:2 (Simulated GPU) is not used: it has", devices="all") == GPUS[:1]
    assert devices_in_use("cuda:1 (Simulated GPU) is not used: this PyTorch", **WORKER) == [GPUS[0], "cpu"]
    with pytest.raises(millrace.Error, match=r"cuda:1 .* cannot run a kernel"):
        millrace.parallelize(classifier(), devices=[1])


# GPU 1 damages the copies that it sends. GPU 2 has the host's memory, and says that little of it is free.
ODD_MACHINE = {
    "SIMULATED_GPUS": "3",
    "SIMULATED_GPU_SENDS_ZEROS": "0,1,0",
    "SIMULATED_GPU_INTEGRATED": "0,0,1",
    "SIMULATED_GPU_MIB": "8192,8192,200",
    "SIMULATED_GPU_CAPABILITY": "90",
}


def placement_of(model):
    return millrace._parallel.attachment_of(model).runtime.workers.placement


@scenario(QUICK, **ODD_MACHINE)
def damaged_copies_pass_through_the_host():
    assert not torch.ones(4, device="cuda:1").to("cuda:0").any()  # before Millrace's first use of a GPU
    plan = compare(classifier(), classes, devices=GPUS, parallel={"stages": 2})[2]
    assert plan.native_share == 1 and not plan.fallbacks, plan
    compare(classifier(), classes, devices=GPUS, parallel={"replicas": 2})
    hidden = classifier(Scales(lambda x: isinstance(x, torch.cuda.FloatTensor)))
    assert compare(hidden, classes, devices=GPUS)[2].fallbacks
    compare(classifier(), classes, inputs="cuda:2", devices=[1])  # a GPU that `devices` does not name
    assert not torch.backends.cudnn.deterministic


@scenario(QUICK, **ODD_MACHINE)
def only_damaged_links_take_the_detour():
    millrace.release(millrace.parallelize(classifier(), devices=[0], **QUIET))
    values = torch.randn(3, 4, dtype=torch.complex64)
    views = [lambda x: x, torch.t, torch.conj, lambda x: x.conj().imag, lambda x: x[0], lambda x: x[:0]]
    for view in views:  # each is converted and broadcast into a strided target
        expected = view(values).to(torch.complex128).expand(2, *view(values).shape)
        found = expected.new_empty((*expected.shape[1:], 2), device="cuda:0").movedim(-1, 0)
        assert found.copy_(view(values.cuda(1))) is found
        assert_close(found.cpu(), expected, rtol=0, atol=0)
    for target, bytes_to_host in [(1, values.nbytes), (2, 0)]:
        for _ in range(2):  # the first copy may test the pair
            take_counts()
            values.cuda(0).cuda(target)
        assert take_counts()["bytes_to_host"] == bytes_to_host


@scenario(QUICK, **ODD_MACHINE)
def damaged_copies_under_trainer():
    for layout in ({"stages": 2}, {"replicas": 2}):
        model = classifier()
        plain = copy.deepcopy(model)
        options = {"loss": F.cross_entropy, "train": {"device": "cuda", "fallback": "error"}}
        optimizer = torch.optim.SGD(model.parameters(), lr=0.5)
        with millrace.Trainer(model, optimizer, parallel=layout, processes=1, **options, **QUIET) as trainer:
            trainer.step((ROWS, torch.arange(8)))
        classes("cpu")(plain).backward()
        torch.optim.SGD(plain.parameters(), lr=0.5).step()
        assert_close(model.state_dict(), plain.state_dict())


@scenario(QUICK, **ODD_MACHINE)
def integrated_gpu_has_the_hosts_memory():
    model = millrace.parallelize(classifier(), devices="all", **QUIET)
    devices = cluster_of(model).devices
    assert len(devices) == 3 and devices[2].memory_bytes > 200 << 20, devices
    streamed = placement_of(model).weights.streamed
    assert streamed.able_devices([torch.zeros(1 << 20)]) == devices[:2]
    millrace.release(model)


class GroupedAttention(nn.Module):
    def __init__(self, is_masked):
        super().__init__()
        self.is_masked, self.linear = is_masked, nn.Linear(16, 64)

    def forward(self, x):
        query, key, value = self.linear(x).unflatten(2, (4, 16)).transpose(1, 2).split([2, 1, 1], 1)
        options = {"attn_mask": x[:, None, None, :, 0] > -1} if self.is_masked else {"is_causal": True}
        return F.scaled_dot_product_attention(query, key, value, enable_gqa=True, **options)


@scenario(QUICK, **ODD_MACHINE)
def cudnn_plans_attention_for_few_lengths():
    def step(model, x):
        model.zero_grad()
        take_counts()
        (output := model(x)).square().sum().backward()
        kernels = {name.split("_")[4] for name in take_counts() if name.startswith("aten::_scaled_dot_")}
        return [output, model.linear.weight.grad], kernels

    for is_masked, other in [(False, "flash"), (True, "efficient")]:
        plain = GroupedAttention(is_masked).cuda().half()
        model = millrace.parallelize(copy.deepcopy(plain), **ONE_WORKER, **QUIET, train={"fallback": "error"})
        lengths = {}
        for length in 2 * (9, 10, 11, 12, 13):  # the first round converts
            x = torch.randn(2, length, 16).cuda().half()
            (expected, theirs), (found, lengths[length]) = step(plain, x), step(model, x)
            assert_close(found, expected, rtol=1e-2, atol=1e-2)  # float16
            assert theirs == {"cudnn"}
        assert lengths[9] == {"cudnn"} and lengths[12] == lengths[13] == {other}, lengths
        millrace.release(model)


@scenario(SLOW, **ODD_MACHINE)
def damaged_copies_in_a_worker():
    options = {"hosts": ["localhost", "localhost devices=cuda:1,cuda:2"], "devices": [0]}
    model = classifier(*classifier()[:4])
    plan = compare(model, classes, parallel={"stages": 3}, **options)[2]
    assert plan.native_share == 1 and not plan.fallbacks, plan


@scenario(SLOW, SIMULATED_GPUS="3")
def plans_get_the_measured_links_between_gpus():
    del os.environ["MILLRACE_TEST_FIXED_COSTS"]
    model = millrace.parallelize(classifier(), devices=[0, 1, 2], **QUIET)
    devices = cluster_of(model).devices
    cluster_model = placement_of(model).planner.cluster_model
    assert [len(device.gpu_links) for device in devices] == [0, 1, 2]
    for device in devices:
        for other, link in zip(devices, device.gpu_links, strict=False):
            assert (
                cluster_model.link(device, other) is cluster_model.link(other, device) is link
                and min(link.values()) > 0
            )
    millrace.release(model)
